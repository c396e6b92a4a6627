"""The lists of failed events: their causes, the preview of an action, and the search of payloads."""

import html
import re
import uuid

import msgspec
import pytest
from sqlalchemy import event

from tests.dashboard.forms import LIST, REPLAYED, confirm, fields, listed, search, words
from tests.support.dashboard import PASSWORD, READONLY, Visitor, served
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import TABLES, add_consumer_dead_letter, column, execute, make_dead, record
from zzol_relay.base.database.failed_attempts import FailedAttempt, record_attempts
from zzol_relay.base.reporting.error_report import ErrorReport

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def add(engine, number, data, **values):
    add_consumer_dead_letter(engine, number, fields=msgspec.msgpack.encode({"data": data}), **values)


def follow(admin, page, text):
    return admin.get(html.unescape(re.search(f'href="([^"#]+)[^"]*">{text}', page.text)[1]))


def fail(engine, event_id, error, location="", consumer="billing"):
    attempt = FailedAttempt(event_id.bytes, "key", "orders:o", None, "paid", ErrorReport(error, location), retry_in=60)
    with engine.begin() as connection:
        record_attempts(connection, TABLES, consumer, [attempt])


@pytest.mark.extended
@pytest.mark.parametrize(("path", "action"), [(LIST, "replay"), ("/retries", "retry")])
def test_the_largest_cause_comes_first_and_is_moved_alone(engine, admin, path, action):
    same = "HTTPError: 500 for cus_a"
    failures = [(f"HTTPError: 404 for cus_{id}", "a.py:1", "billing") for id in "abcdefghijkl"]
    failures += [(same, "a.py:1", "billing")]
    failures += [(same, "a.py:2", "billing")] * 4 + [(same, "a.py:1", "mail")] * 3
    failures += [("KeyError: <b>", "a.py:1", "billing")] * 2
    for number, (error, location, consumer) in enumerate(failures, 1):
        add_consumer_dead_letter(engine, number, last_error=error, consumer=consumer)
        fail(engine, uuid.UUID(int=number), error, location, consumer)
    page = admin.get(path)
    ids = sorted(listed(page))[:13]
    assert "<b>" not in page.text
    assert re.findall(r"\d+ \w+ in \w+ a.py:\d", words(page)) == [
        "13 HTTPError in billing a.py:1",
        "4 HTTPError in billing a.py:2",
        "3 HTTPError in mail a.py:1",
        "2 KeyError in billing a.py:1",
    ]
    assert listed(follow(admin, page, "with other messages")) == ids[::-1]
    assert listed(follow(admin, page, "# for cus_a")) == [ids[-1], ids[0]]
    preview = admin.query(f"{path}/preview", fields(page, '/preview"') | {"do": f"{action}-matching"})
    assert "12 HTTPError: 404 for …" in words(preview)
    assert f"1 {same}" in words(preview)
    assert "KeyError" not in preview.text
    assert "HTTPError at a.py:1" in words(preview)
    assert ("A replay runs the handler" in preview.text) == (path == LIST)
    confirm(admin, path, preview)
    retried = "SELECT id FROM zzol_relay_failure WHERE next_at < last_at + INTERVAL 60 SECOND ORDER BY id"
    assert column(engine, REPLAYED if path == LIST else retried) == ids


def test_a_preview_says_whose_errors_it_lists(engine, admin, monkeypatch):
    monkeypatch.setattr("zzol_relay.dashboard.confirmations._MAX_READ_ROWS", 2)
    for number, error in enumerate(("<b>", None, "third"), 1):
        add_consumer_dead_letter(engine, number, last_error=error)
    preview = words(admin.query(f"{LIST}/preview", {"do": "discard-matching"}))
    assert "Discard 3 consumer dead letters?" in preview
    assert "1 No message 1 <b> These errors cover only the first 2 events." in preview
    assert " 1 third A discard" in words(admin.query(f"{LIST}/preview", {"do": "discard-selected", "id": "3"}))


def test_an_invalid_cause_is_refused(admin):
    assert admin.get(f"{LIST}?cause=x").status == 400
    assert admin.get("/undone?cause=1").status == 400
    assert admin.post(f"{LIST}/act", {"do": "discard-matching", "cause": "x", "expected": "9"}).status == 400


@pytest.mark.extended
def test_the_page_of_an_event_leads_with_the_failure_of_a_consumer(producer, engine, admin):
    dead, retried = record(producer, engine, "A", 2)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED'")
    # It has no failed attempt, as after the cleanup.
    add_consumer_dead_letter(engine, 1, event_id=dead.event_id.bytes, channel="room:A", last_error="KeyError: 7")
    fail(engine, retried.event_id, "KeyError: 7")
    for each, status in ((dead, "DEAD_LETTER"), (retried, "RETRYING")):
        page = admin.get(f"/events/{each.event_id}").text
        assert f'id="status">{status}<' in page
        assert page.rindex("KeyError: 7") < page.index("Published")
    producer.consumer_dead_letters.discard([1])
    assert 'id="status">PUBLISHED<' in admin.get(f"/events/{dead.event_id}").text


@pytest.mark.extended
def test_the_last_rows_lead_to_all_that_the_causes_leave_out(engine, admin, monkeypatch):
    for number, name in enumerate("ABCDEFGHIJKL", 1):
        consumer = "mail" if number > 3 else "billing"
        add_consumer_dead_letter(engine, number, last_error=f"{name}Error: no", consumer=consumer)
    first = admin.get(LIST)
    assert "4 with less common causes" in words(first)
    second = follow(admin, first, "with less common causes")
    assert sorted(re.findall(r"(\w)Error in", words(first) + words(second))) == list("ABCDEFGHIJKL")
    monkeypatch.setattr("zzol_relay.dashboard.failure_lists._MAX_GROUPED_ROWS", 9)
    page = words(admin.get(LIST))
    assert "These counts are estimated from a sample" in page
    assert "billing (3), mail (9)" in page


@pytest.mark.extended
def test_a_replay_takes_what_the_search_found_and_the_database_never_sees_the_text(engine, admin):
    add(engine, 2, rb'{"name":"Zo\u00eb Secret"}')
    add(engine, 3, b'{"name":"Bob"}')
    add(engine, 4, '{"name":"zoë secret<script>"}'.encode())
    sent = []

    def note(connection, cursor, statement, parameters, *rest):
        if connection.engine is not engine:
            sent.append(f"{statement} {parameters}".lower())

    event.listen(type(engine), "before_cursor_execute", note)
    try:
        page = search(admin, LIST, '"name": "ZOË secret')
        add(engine, 1, '{"name":"zoë secret"}'.encode())
        preview = admin.query(f"{LIST}/preview", fields(page, 'id="letters"') | {"do": "replay-found"})
        confirm(admin, LIST, preview)
    finally:
        event.remove(type(engine), "before_cursor_execute", note)
    assert listed(page) == [4, 2]
    assert "secret&lt;script&gt;" in page.text
    assert not re.search('(href|action)="[^"]*secret', page.text + preview.text)
    assert column(engine, REPLAYED) == [2, 4]
    assert any("insert into zzol_relay_audit" in each for each in sent)
    assert not any("ë secret" in each for each in sent)
    assert admin.post(f"{LIST}/act", {"do": "discard-matching", "payload": "Bob", "expected": "9"}).status == 400
    assert admin.post(f"{LIST}/act", {"do": "discard-found", "rows": "", "expected": "9"}).status == 400


@pytest.mark.extended
def test_a_dead_letter_from_after_the_preview_replaces_none_that_was_counted(engine, admin):
    add_consumer_dead_letter(engine, 1, consumer="mail")
    preview = admin.query(f"{LIST}/preview", {"do": "replay-matching"})
    add_consumer_dead_letter(engine, 2, consumer="billing")
    confirm(admin, LIST, preview)
    assert column(engine, REPLAYED) == [1]


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize(("options", "visible"), [({"hidden_types": ["card.*"]}, [1]), ({"payloads": False}, [])])
def test_hidden_payloads_are_neither_shown_nor_searched(producer, engine, options, visible):
    for number, type in enumerate(("paid", "card.added", None), 1):
        add(engine, number, b'"private%d"' % number, event_type=type)
    with served(producer.dashboard(password=PASSWORD, readonly_password=READONLY, **options)) as port:
        reader = Visitor(port)
        reader.log_in(READONLY)
        assert [int(each) for each in re.findall(r"private(\d)", reader.get(LIST).text)] == visible
        page = words(search(reader, LIST, "private"))
    assert re.search(rf"Found {len(visible)} match(es)? in {len(visible)} payload", page)
    assert re.search(rf"Skipped {3 - len(visible)} payloads? that (is|are) hidden or not in the database", page)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("limit", "value"), [("failure_lists._MAX_SCANNED_ROWS", 3), ("payloads._MAX_SEARCHED_BYTES", 30)]
)
def test_a_search_says_where_it_stopped_and_continues_there(engine, admin, monkeypatch, limit, value):
    monkeypatch.setattr(f"zzol_relay.dashboard.{limit}", value)
    monkeypatch.setattr("zzol_relay.dashboard.failure_lists._PAGE_SIZE", 2)
    for number in range(1, 6):
        add(engine, number, b'"x"')
    first = search(admin, LIST, "x")
    second = follow(admin, first, "Next page")
    third = follow(admin, second, "Continue searching")
    assert [listed(page) for page in (first, second, third)] == [[5, 4], [3], [2, 1]]
    assert "was not searched" in first.text
    assert "was not searched" not in third.text


@pytest.mark.extended
def test_the_outbox_and_the_retries_are_searched_too(producer, engine, admin):
    events = record(producer, engine, "A", 12)
    attempts = []
    for number, each in enumerate(events):
        error = ErrorReport("Interrupted: outage" if number == 10 else "no")
        attempts.append(FailedAttempt(each.event_id.bytes, "key", "room:A", number + 1, "t", error, retry_in=60))
    with engine.begin() as connection:
        record_attempts(connection, TABLES, "mail", attempts)
    make_dead(engine)
    for path in ("/retries", "/dead-letters"):
        page = search(admin, path, "1")
        assert "Found 3 matches in 12 payloads" in words(page)
        preview = admin.query(f"{path}/preview", fields(page, 'id="letters"') | {"do": "discard-found"})
        assert ("This keeps 1 event" in preview.text) == (path == "/retries")
        confirm(admin, path, preview)
    assert (producer.retries.count(), producer.dead_letters.count()) == (10, 9)


@pytest.mark.extended
def test_a_filter_without_payload_text_has_an_address(admin):
    assert admin.post(LIST, {"type": "paid", "payload": " "}).place == f"{LIST}?type=paid"


@pytest.mark.extended
def test_find_knows_the_entry_id_of_a_dead_letter(engine, admin):
    add_consumer_dead_letter(engine, 7, entry_id="1700000000000-0")
    assert f'href="{LIST}/7"' in admin.get("/find?q=1700000000000-0").text


@pytest.mark.extended
@pytest.mark.parametrize("counts_all", [False, True])
def test_an_action_takes_only_what_the_preview_has_counted(engine, admin, monkeypatch, counts_all):
    monkeypatch.setattr("zzol_relay.dashboard.confirmations._MAX_SLOWLY_COUNTED_ROWS", 2)
    for number, key in enumerate("ABC", 1):
        add_consumer_dead_letter(engine, number, channel=f"room:{key}", last_error=f"no wallet in game {key}")
    preview = admin.query(f"{LIST}/preview", {**fields(admin.get(LIST), '/preview"'), "do": "replay-matching"})
    assert "Replay at least 2 consumer" in words(preview)
    if counts_all:
        preview = follow(admin, preview, "Count all")
        assert "Replay 3 consumer" in words(preview)
    confirm(admin, LIST, preview)
    assert column(engine, REPLAYED) == ([1, 2, 3] if counts_all else [1, 2])
