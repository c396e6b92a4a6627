"""An error says what happened and where, within limits, and without the data of its event."""

import functools
import json

import pydantic
import pytest
import redis
import sqlmodel

from zzol_relay.base.reporting.error_report import MAX_ERROR, MAX_TRACEBACK, redacted_reason, report_error
from zzol_relay.base.reporting.masking import mask_url

pytestmark = pytest.mark.quick

DATA = {
    "mail": "ann@example.org",
    "items": [{"card": 41111111}],
    "name": "Zoë",
    "n": 2,
    "note": "for your eyes only, Bob",
}


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("Duplicate entry 'ann@example.org' for key 'mail'", "Duplicate entry '<data>' for key 'mail'"),
        ("Duplicate entry '7-o'neil' for key 'PRIMARY'", "Duplicate entry '<data>' for key 'PRIMARY'"),
        ("Incorrect integer value: 'bob' for column 'n'", "Incorrect integer value: '<data>' for column 'n'"),
        ("the right syntax to use near 'bob', 1)' at line 1", "the right syntax to use near '<data>' at line 1"),
        ("the right syntax to use near 'bob\nand more' at line 1", "the right syntax to use near '<data>'"),
        ("card_41111111 failed 2 times", "card_<data> failed 2 times"),
        (f"cannot handle {DATA}", "cannot handle <data>"),
        (f"cannot handle {json.dumps(DATA['name'])}", 'cannot handle "<data>"'),
        ("too long: for your eyes only...", "too long: <data>"),
        ("no table\n[parameters: (2,)]", "no table"),
        ("mysql://ann:s3cret@db is away", "mysql://ann:***@db is away"),
        ("404 for https://a.test/?to=erika%40example.com&n=7", "404 for https://a.test/<data>"),
        ("503 for url: HTTPS://a.test:8443/hooks/KEY/send", "503 for url: HTTPS://a.test:8443/<data>"),
        ("(see http://[::1]/KEY), or wss://b.test#KEY.", "(see http://[::1]/<data>), or wss://b.test/<data>."),
        ("for url 'https://KEY@a.test/o'neil KEY', twice", "for url 'https://a.test/<data>', twice"),
        ("http://a.test and http://b.test/ need http://", "http://a.test and http://b.test/ need http://"),
        ("http://ann:12/cret@h http://ann:s3/cret@h", "http://<data> http://<data>"),
        ("https://Zoë.test/KEY", "https://<data>.test/<data>"),
        ("exceeded with url: /bot1:KEY/send?to=erika (Caused by X)", "exceeded (Caused by X)"),
        ("exceeded with url: /KEY", "exceeded"),
        ("url='http://a.test?to[]=o'neil,b&empty='.", "url='http://a.test/<data>'."),
        ("url='ftp://a.test?to[]=o'neil,b&empty='.", "url='ftp://a.test?to[]=<data>&empty='."),
        ("(see /a?next=/b?c=d#e), twice", "(see /a?next=<data>), twice"),
        ("no /find?erika%40example.com", "no /find?<data>"),
        ("/a?note=for your eyes only, Bob&password=x", "/a?note=<data>&password=***"),
        ("mysql://ann:s3?c=ret@db", "mysql://ann:***@<data>"),
        ("http://h:80/?to=a@b.com&n=7 failed", "http://<data> failed"),
        ("ftp://h:80/?to=a@b.com&n=7 failed", "ftp://h:***@<data>&n=<data> failed"),
        ("'ftp://h:80/?to=a@b.com Erika'", "'ftp://h:***@<data>'"),
        ("http://ann:s3cret@h/?to=a@b.com", "http://<data>"),
        ("ftp://ann:s3cret@h/?to=a@b.com", "ftp://ann:***@<data>"),
        ("ftp://h/?to=a@b.com", "ftp://h/?to=<data>"),
        ("is it in /tmp? x=1 & y=?", "is it in /tmp? x=1 & y=?"),
        ("bad URL '/a?name=Erika Muster' (found ' ')", "bad URL '/a?name=<data>' (found ' ')"),
        ("half a character: \ud83d", "half a character: ?"),
    ],
)
def test_a_message_has_no_data_and_no_password(message, shown):
    assert report_error(ValueError(message), DATA).text == f"ValueError: {shown}"


@pytest.mark.parametrize(
    "message",
    [
        "https://ann:p@ssSECRET#1@proxy:3128",
        "https://ann:pa@sSECRET/word@host/x",
        "Max retries exceeded with url: /botSECRET/x",
        "503 for https://hooks.test/services/SECRET",
        "URL can't contain control characters. '/botSECRET/a b' (found at least ' ')",
    ],
)
def test_no_part_of_a_urls_secret_survives(message):
    data = {"kind": "url", "site": "https://hooks.test"}
    assert "SECRET" not in report_error(ValueError(message), data).text


def test_a_source_line_and_a_rejection_hide_the_path_of_a_url():
    with pytest.raises(ValueError) as raised:
        int("https://a.test/hooks/KEY")
    assert report_error(raised.value).traceback.endswith('int("https://a.test/<data>")')
    assert redacted_reason(raised.value, None).endswith("'https://a.test/<data>'")


def test_the_location_is_the_last_line_of_the_application():
    with pytest.raises(ValueError) as raised:
        json.loads("{")
    report = report_error(raised.value)
    assert report.location.startswith(f"base/test_error_report.py:{raised.tb.tb_lineno} in test_the_location")
    assert report.traceback.endswith('json.loads("{")')


def test_a_report_is_short():
    def descend(depth: int) -> None:
        if not depth:
            raise ValueError("x" * 100_000)
        descend(depth - 1)

    with pytest.raises(ValueError) as raised:
        descend(200)
    report = report_error(raised.value)
    assert len(report.text) == MAX_ERROR
    assert len(report.traceback) <= MAX_TRACEBACK
    assert "raise ValueError" in report.traceback


def test_an_installed_application_is_not_taken_for_a_library():
    with pytest.raises(ValueError) as raised:
        redis.Redis.from_url("nonsense")
    assert report_error(raised.value, package="redis").location.startswith("redis/connection.py:")
    only_libraries = raised.value.with_traceback(raised.tb.tb_next)
    location = report_error(only_libraries, handler=redis.Redis.from_url).location
    assert location == f"redis/client.py:{raised.tb.tb_next.tb_lineno} in from_url"


def test_the_identity_of_a_redis_keeps_its_query():
    assert mask_url("unix:///run/redis.sock?db=2") == "unix:///run/redis.sock?db=2"


@pydantic.dataclasses.dataclass
class Line:
    price: int


class Address(sqlmodel.SQLModel):
    zip: int


class Order(pydantic.BaseModel, extra="forbid", validate_assignment=True):
    zip_code: int = pydantic.Field(0, alias="zipCode")
    lines: dict[str | int, Line] = {}
    default: list["Order"] = []

    @pydantic.model_validator(mode="after")
    def _deliverable(self):
        if self.zip_code:
            raise ValueError(f"nobody delivers to {self.zip_code}")
        return self


@pytest.mark.parametrize(
    ("validate", "shown"),
    [
        (lambda: Order(zipCode="erika"), "zipCode (int_parsing)"),
        (lambda: Order(zipCode=4711), "value_error"),
        (lambda: Order(zipCode=None, erika=1), "zipCode (int_type), * (extra_forbidden)"),
        (lambda: Order.model_validate({"lines": {"erika": {}, 4711: {}}}), "lines.*.price (missing)"),
        (lambda: Order.model_validate_json('{"default": [{"lines": 1}]}'), "default.*.lines (dict_type)"),
        (lambda: setattr(Order(), "lines", "erika"), "lines (dict_type)"),
        (Address, "zip (missing)"),
        (lambda: Line("erika"), "* (int_parsing)"),
        (lambda: Line(price="erika"), "price (int_parsing)"),
        (lambda: pydantic.TypeAdapter(dict[str, Line]).validate_python({"erika": {}}), "*.price (missing)"),
        (lambda: Order.__pydantic_validator__.validate_python({"lines": {"erika": {}}}), "*.*.* (missing)"),
    ],
)
def test_a_pydantic_error_has_types_and_declared_fields_but_no_input(validate, shown):
    with pytest.raises(pydantic.ValidationError) as raised:
        validate()
    headline = str(raised.value).splitlines()[0]
    assert report_error(raised.value, {"state": "missing"}).text == f"ValidationError: {headline}: {shown}"


class Billing:
    def __call__(self, session, event): ...


@pytest.mark.parametrize(
    "handler", [Billing(), Billing().__call__, functools.partial(functools.cache(Billing.__call__), None)]
)
def test_an_error_without_a_line_of_the_application_names_the_handler(handler):
    with pytest.raises(ValueError) as raised:
        json.loads("{")
    assert "in test_an_error" in report_error(raised.value, handler=handler).location
    report = report_error(raised.value.with_traceback(raised.tb.tb_next), handler=handler)
    assert report.location == f"base/test_error_report.py:{Billing.__call__.__code__.co_firstlineno} in __call__"


def look_up():
    return {}["s3" + "cret"]


def pay(chaining):
    try:
        look_up()
    except KeyError as error:
        if chaining == "context":
            raise ValueError("no payout")  # noqa: B904
        raise ValueError("no payout") from (error if chaining == "cause" else None)


@pytest.mark.parametrize(("chaining", "heading"), [("cause", "Caused by"), ("context", "While handling"), ("none", "")])
def test_a_cause_adds_its_type_and_frames_but_not_its_message(chaining, heading):
    with pytest.raises(ValueError, match="no payout") as raised:
        pay(chaining)
    report = report_error(raised.value)
    raised.value.__cause__ = None
    alone = report_error(raised.value)
    assert (report.text, report.location) == (alone.text, alone.location)
    outer, _, cause = report.traceback.partition(f"\n{heading} KeyError\n")
    assert outer == alone.traceback
    assert ("in look_up" in cause) == bool(heading)
    assert "s3cret" not in report.traceback


def test_a_long_circular_chain_keeps_the_outer_frames_and_the_origin_of_each_cause():
    def descend(depth):
        return descend(depth - 1) if depth else look_up()

    errors = []
    for _ in range(6):
        with pytest.raises(KeyError) as raised:
            descend(10)
        errors.append(raised.value)
    alone = report_error(errors[0]).traceback
    for index, error in enumerate(errors):
        error.__cause__ = errors[index - 1]
    chained = report_error(errors[0]).traceback
    assert chained.startswith(alone)
    assert len(chained) <= MAX_TRACEBACK
    assert chained.count("in look_up") == 6


@pytest.mark.parametrize(
    "value", ["kim", "o'kim' or 'kim", 'a"kim\nkim', "kim Duplicate entry 'kim", "kim" * 900], ids=len
)
@pytest.mark.parametrize(
    ("number", "message"),
    [
        (1062, "Doppelter Eintrag '{}' für Schlüssel 'mail'"),
        (1062, "중복된 입력 값 '{}': key 1"),
        (1586, "'{}' は索引 'mail' で重複しています。"),
        (1064, "Fehler in der SQL-Syntax bei '{}' in Zeile 1"),
        (1292, "Falscher DOUBLE-Wert gekürzt: '{}'"),
        (1366, "Falscher integer-Wert: '{}' für Feld 'n' in Zeile 1"),
        (1411, "Falscher datetime-Wert: '{}' für Funktion str_to_date"),
        (1525, "Falscher DATE-Wert: '{}'"),
    ],
)
def test_a_translated_database_error_hides_its_value(number, message, value):
    error = Exception(number, message.format(value))
    for each in (error, RuntimeError(f"rolled back after {error!r}")):
        text = report_error(each).text
        assert "kim" not in text
        assert str(number) in text


@pytest.mark.parametrize(
    ("number", "message"),
    [
        (1062, "Doppelter Eintrag '{}' für Schlüssel 'account.mail'"),
        (1062, "Duplicate entry '{}' for key 'mail'"),
        (1366, "Incorrect integer value: '{}' for column 'n' at row 1"),
        (1064, "the right syntax to use near '{}' at line 1"),
        (1054, "Unbekanntes Tabellenfeld 'n' in field list"),
    ],
)
def test_a_database_error_keeps_the_names_around_its_value(number, message):
    text = report_error(Exception(number, message.format("o'kim"))).text
    assert text == f"Exception: {(number, message.format('<data>'))}"
