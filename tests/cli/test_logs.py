"""Log lines: every extra field, one line each, no passwords."""

import json
import logging
import random
import threading
import uuid
import warnings

import pytest

from tests.support.cli import run_cli
from zzol_relay.base.log import get_logger
from zzol_relay.cli.logs import JsonFormatter, TextFormatter


def test_json_lines_carry_the_extra_fields(caplog):
    event_id = uuid.uuid4()
    get_logger("zzol_relay.x").warning("publishing failed", extra={"event_id": event_id, "retry_count": 3})
    line = json.loads(JsonFormatter().format(caplog.records[-1]))
    assert line.pop("time").endswith("+00:00")
    assert line == {
        "level": "WARNING",
        "logger": "zzol_relay.x",
        "message": "publishing failed",
        "event_id": str(event_id),
        "retry_count": 3,
    }


def test_every_formatter_shows_the_extra_fields(caplog):
    """The formatters of uvicorn, gunicorn and Django print only the message."""
    caplog.handler.setFormatter(logging.Formatter("%(levelname)s %(filename)s %(message)s"))
    get_logger("zzol_relay.x").warning("a loop failed", extra={"loop": "poller", "error": "100% lost\nagain"})
    assert caplog.text == 'WARNING test_logs.py a loop failed loop=poller error="100% lost\\nagain"\n'
    (line,) = caplog.records
    assert TextFormatter().format(line).endswith(r'zzol_relay.x: a loop failed loop=poller error="100% lost\nagain"')


@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()], ids=["json", "text"])
def test_passwords_in_urls_are_masked_even_in_tracebacks(formatter, caplog):
    try:
        raise ValueError("cannot reach redis://:s3cret@host")
    except ValueError:
        logging.getLogger("zzol_relay.x").exception("a\nb", extra={"url": "mysql://u:s3cret@h/d"})
    text = formatter.format(caplog.records[-1])
    assert isinstance(formatter, TextFormatter) or "\n" not in text, "a JSON line is one line"
    assert "s3cret" not in text
    assert "redis://:***@host" in text
    assert "Traceback" in text


def json_line(message, *arguments, **fields):
    record = logging.makeLogRecord({"msg": message, "args": arguments, **fields})
    (line,) = JsonFormatter().format(record).encode().decode().splitlines()
    return json.loads(line, parse_constant=pytest.fail)


@pytest.mark.parametrize(
    ("sent", "logged"),
    [
        ('room:a?password=x"y', 'room:a?password=***"y'),
        ("room:a?pwd=x\ny", "room:a?pwd=***\ny"),
        ("a\u2028b\x85c", "a\u2028b\x85c"),
        ("방 \ud83d", "방 \\ud83d"),
        (2**70, 2**70),
        (float("nan"), None),
        ({(1, 2): ["redis://:s3cret@host"]}, {"(1, 2)": ["redis://:***@host"]}),
    ],
    ids=ascii,
)
def test_a_field_stays_json(sent, logged):
    assert json_line("refused", channel=sent)["channel"] == logged


def test_no_text_breaks_a_line_or_adds_a_field():
    chance = random.Random(1)
    pieces = ["?password=", "://", ":", "@", '"', "\\", "\n", "\udc00", "\u2029", ",", "}", "a", "%s", "\0"]
    for _ in range(500):
        text = "".join(chance.choices(pieces, k=6))
        line = json_line(text, user=text, channel=text)
        assert list(line) == ["time", "level", "logger", "message", "user", "channel"]


def test_a_record_that_cannot_be_written_still_gives_a_line():
    circle = []
    circle.append(circle)
    assert json_line("refused", data=circle)["message"] == "refused"
    assert json_line("%d clients", "many")["message"] == "%d clients"


def test_a_text_line_takes_half_a_surrogate_pair(caplog):
    get_logger("zzol_relay.x").warning("refused", extra={"user": "방\ud83d"})
    assert caplog.records[-1].getMessage() == 'refused user="방\\ud83d"'


def test_all_that_a_process_says_is_json(monkeypatch):
    """Also a warning about the settings, what Python itself prints, and the error that ends the process."""

    def faulty_print(*arguments):
        class Broken:
            def __del__(self):
                raise ValueError("in a finaliser")

        Broken()
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.warn("of a library", stacklevel=1)
        thread = threading.Thread(target=int, args=("in a thread",))
        thread.start()
        thread.join()
        raise ValueError("the end")

    monkeypatch.setattr("zzol_relay.cli.settings.print_table", faulty_print)
    answer = run_cli("--log-json", "settings", ZZOL_SOURCE="shop\n")
    lines = [json.loads(line) for line in answer.err.splitlines()]
    phrases = ["a line break", "in a finaliser", "of a library", "in a thread", "the end"]
    assert [phrase in str(line) for phrase, line in zip(phrases, lines, strict=True)] == [True] * 5
