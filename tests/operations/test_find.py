"""Operators find any event by what they know of it, and see all that happened to it."""

import uuid
from typing import Any

import pytest
from sqlalchemy.orm import Session

from tests.support import outbox
from tests.support.consumers import inbox, order, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, Event, InboundEvent, Stream

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def app(engine: Any, make_relay: Any) -> Any:
    relay = make_relay(engine, [Stream(name="room", shards=3), Stream(name="chat")])
    relay.beat()
    return relay


def test_both_kinds_are_found_by_channel_key_type_and_correlation(app, worker, engine, redis_client):
    events = [Event("room:Zoë", "a", correlation_id="c-1"), Event("chat:Zoë", "b"), Event("room:X", "c")]
    record(app, engine, events)
    for event in events:
        app.publish_sync(event)
    redis_client.xadd(outbox.KEY, {"id": "not an event", "type": b"\xff"})
    for text, types in {"": "abc", "room:Zoë": "a", "Zoë": "ab", "b": "b", "c-1": "a", "Zo": ""}.items():
        for search in (worker.events.search, worker.events.search_direct):
            found = search(text)
            assert (sorted(event.event_type for event in found.events), found.further) == (list(types), ""), text


@ON_ONE_DATABASE
def test_a_search_with_a_limit_of_zero_finds_nothing(app, engine):
    record(app, engine, [Event("room:A", "a")])
    app.publish_sync(Event("room:A", "a"))
    for search in (app.events.search, app.events.search_direct):
        found = search("A", limit=0)
        assert (found.events, found.further) == ([], "")


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("text", ["t", "7"])
def test_pages_of_a_search_have_each_event_once(text, app, engine, monkeypatch):
    """Also if each search runs out of time."""
    monkeypatch.setattr("zzol_relay.operations.sql.find_events.SCAN_BATCH_ROWS", 30)
    monkeypatch.setattr("zzol_relay.operations.redis.search_entries._ENTRIES_PER_CALL", 7)
    events = [Event(f"room:{number % 10}", "t") for number in range(120)]
    record(app, engine, events)
    for event in events:
        app.publish_sync(event)
    for search in (app.events.search, app.events.search_direct):
        pages = [search(text, limit=5, seconds=0)]
        while pages[-1].further:
            pages.append(search(text, limit=5, seconds=0, after=pages[-1].further))
        found = [event for page in pages for event in page.events]
        assert len(found) == len({event.event_id for event in found}) == (120 if text == "t" else 12)
        assert found == sorted(found, key=lambda event: event.created_at, reverse=True)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_text_may_be_both_a_key_and_a_correlation_id(app, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.operations.sql.find_events.SCAN_BATCH_ROWS", 2)
    record(app, engine, [Event("room:A", "a"), Event("room:B", "b", correlation_id="A"), *[Event("room:C", "c")] * 9])
    first = app.events.search("A", seconds=0)
    rest = app.events.search("A", after=first.further)
    assert [event.event_type for event in first.events + rest.events] == ["a", "b"]


@pytest.mark.extended
def test_a_history_has_all_that_happened(engine, start_consumer):
    def handle(session: Session, event: InboundEvent) -> None:
        if not event.replayed:
            raise LookupError
        relay.record(session, event.reply("billed"))
        relay.publish_sync(event.reply("shown"))

    relay = start_consumer(handle, declare={"types": ["order.paid"]}, max_attempts=2)
    (event,) = record(relay, engine, [order("A", 1)])
    wait_until(relay.consumer_dead_letters.count)
    relay.consumer_dead_letters.replay(DeadLetterFilter(), actor="ann")
    wait_until(lambda: inbox(engine) == {"applied": 1} and statuses(engine) == {"PUBLISHED": 2})
    relay.beat()
    history = relay.events.history(event.event_id)
    steps = [step.text for step in history.steps()]
    assert steps[:5] == [
        "Recorded",
        "Published right after its commit",
        "billing failed, attempt 1",
        "billing failed, attempt 2",
        "Replayed for a consumer by ann",
    ]
    assert set(steps[5:]) == {"Caused billed in orders:A", "Caused shown in orders:A", "billing handled it"}
    assert (history.complete, history.failures[0].unsolved) == (True, False)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_dashboard_shows_direct_and_unordered_events(app, engine, visit, redis_server):
    (unordered,) = record(app, engine, [Event("room", "notice")])
    shown, hidden = uuid.uuid4(), uuid.uuid4()
    app.publish_sync(Event("room:A", "tap", "by-bob", event_id=shown))
    app.publish_sync(Event("room:A", "payment.made", "by-bob", event_id=hidden))
    visitor = visit(hidden_types=["payment.*"])
    visitor.log_in()
    for event_id in (unordered.event_id, shown, hidden):
        assert f"/events/{event_id}" in visitor.get("/find").text
        page = visitor.get(f"/events/{event_id}")
        assert (page.status, "by-bob" in page.text) == (200, event_id == shown)
    assert f"/events/{shown}" in visitor.get(f"/find?q={shown}").text
    redis_server.kill()
    page = visitor.get("/find")
    assert "Redis is unavailable or refused the search" in page.text
    assert str(unordered.event_id) in page.text
