"""The dashboard over HTTP: replay and discard, the page of an event, search, and the audit."""

import re
import uuid
from typing import Any

import orjson
import pytest

from tests.dashboard.forms import act
from tests.support.consumers import KEY as ORDERS_KEY
from tests.support.consumers import add_entry, order, write
from tests.support.consumers import record as record_orders
from tests.support.dashboard import READONLY, TOKEN, Visitor
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute, make_dead, record
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter
from zzol_relay.telemetry import ConsumerDeadLettered

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_only_dead_letters_that_match_are_discarded(producer, engine, admin):
    record(producer, engine, "A", 30)
    record(producer, engine, "B", 3)
    make_dead(engine)
    make_dead(engine, "channel = 'room:A'", "too large")
    preview, job = act(admin, "dead-letters", "discard-matching", ("error", "LARGE"))
    assert "Discard 30 dead letters?" in preview.text
    assert "Done." in job.text
    assert job.text.partition('id="items"')[2].count(">discarded<") == 30
    assert statuses(engine) == {"DISCARDED": 30, "DEAD_LETTER": 3}
    (entry,) = producer.dead_letters.audit()
    assert (entry.action, entry.affected, entry.actor) == ("discard", 30, "ann (dashboard)")
    assert entry.detail["filter"].pop("failed_before") < entry.at.isoformat()
    assert entry.detail["filter"] == {"error": "LARGE"}


@pytest.mark.extended
def test_no_more_move_than_the_preview_counted(producer, engine, admin):
    """A script can act with its token, too."""
    record(producer, engine, "A", 5)
    make_dead(engine)
    form = {"do": "replay-matching"}
    assert "Replay 5 dead letters?" in admin.query("/dead-letters/preview", form).text
    record(producer, engine, "B", 5)
    make_dead(engine)
    begun = Visitor(admin.port).post("/dead-letters/act", {**form, "expected": "5"}, Authorization=f"Bearer {TOKEN}")
    wait_until(lambda: "5 events are still waiting" in admin.get(begun.place).text)
    assert producer.dead_letters.count() == 5
    assert producer.dead_letters.audit()[0].actor == "token (dashboard)"


@pytest.mark.extended
def test_a_replay_is_done_only_when_its_events_have_gone_through(producer, worker, engine, admin):
    record(producer, engine)
    make_dead(engine)
    place = admin.post("/dead-letters/act", {"do": "replay-matching", "expected": "1"}).place

    def state():
        return " ".join(admin.get(place).text.partition("</progress>")[2].partition("</p>")[0].split()[1:])

    wait_until(lambda: state() != "Running…")
    assert state() == "Not finished yet: 1 event is still waiting for another attempt."
    assert worker.run_once() == 1
    assert state() == "Done."


def test_a_read_only_user_sees_everything_and_changes_nothing(producer, engine, visit):
    (event,) = record(producer, engine)
    make_dead(engine)
    visitor = visit()
    visitor.log_in(READONLY)
    for path in ("/dead-letters", f"/events/{event.event_id}"):
        page = visitor.get(path)
        assert page.status == 200
        assert "Replay" not in page.text
    form = {"do": "replay-selected", "id": str(event.event_id), "expected": "1"}
    for path in (
        "dead-letters/act",
        "consumer-dead-letters/act",
        "jobs/0-abcdefabcdef/request-stop",
    ):
        assert visitor.post(f"/{path}", form).status == 403, path
    assert visitor.query("/dead-letters/preview", form).status == 403
    assert producer.dead_letters.count() == 1
    assert producer.dead_letters.audit() == []


@pytest.mark.extended
def test_invalid_forms_are_refused(admin):
    for form, said in (
        ({"do": "delete-selected"}, "unknown action"),
        ({"do": "replay-selected", "id": "1; DROP TABLE"}, "invalid"),
        ({"do": "replay-selected"}, "No events are selected"),
        ({"do": "replay-matching", "expected": "x"}, "No events are selected"),
        ({"do": "replay-matching", "older_than": "x", "expected": "1"}, "not a duration"),
    ):
        answer = admin.post("/dead-letters/act", form)
        assert (answer.status, said in answer.text) == (400, True), form


@pytest.mark.extended
def test_events_are_found(producer, engine, admin):
    producer.beat()
    (event,) = record(producer, engine, "A", correlation_id="round 7")
    record(producer, engine, "B")
    assert admin.get(f"/find?q={event.event_id}").place == f"/events/{event.event_id}"
    assert "Nothing found" in admin.get(f"/find?q={uuid.uuid4()}").text
    assert "Part of an event ID" in admin.get("/find?q=01a2f5bc-04e1").text
    for wanted in ("room:A", "A", "round+7"):
        page = admin.get(f"/find?q={wanted}").text
        assert re.findall(r'/events/([0-9a-f-]{36})"', page) == [str(event.event_id)], wanted
    assert "/events/" not in admin.get("/find?q=round+8").text


@pytest.mark.extended
def test_a_slow_search_for_a_correlation_id_continues_where_it_stopped(producer, engine, admin, monkeypatch):
    monkeypatch.setattr("zzol_relay.dashboard.events._SEARCH_SECONDS", 0.0)
    monkeypatch.setattr("zzol_relay.operations.sql.find_events.SCAN_BATCH_ROWS", 2)
    (oldest,) = record(producer, engine, "A", 1, correlation_id="c")
    record(producer, engine, "B", 3)
    page = admin.get("/find?q=c").text
    assert "Search older events" in page
    below = re.search(r"only=recorded&amp;after=([\d-]+)", page)
    assert below is not None
    assert str(oldest.event_id) in admin.get(f"/find?q=c&only=recorded&after={below[1]}").text


HIDING: list[dict[str, Any]] = [{"payloads": False}, {"hidden_types": ["u.*", "t*"]}]


def test_a_bare_hidden_types_string_is_refused(visit):
    with pytest.raises(ConfigurationError, match=r"write hidden_types=\['paid'\]"):
        visit(hidden_types="paid")


@pytest.mark.extended
@pytest.mark.regular
def test_payloads_can_be_hidden(producer, engine, admin, visit):
    (event,) = record(producer, engine)
    execute(engine, "UPDATE zzol_outbox_event SET payload = :data", data=orjson.dumps({"iban": "DE02"}))
    assert "DE02" in admin.get(f"/events/{event.event_id}").text
    for options in HIDING:
        visitor = visit(**options)
        visitor.log_in()
        page = visitor.get(f"/events/{event.event_id}").text
        assert "DE02" not in page
        assert "configured to hide this payload" in page


@pytest.mark.extended
def test_hidden_payloads_stay_hidden_in_entries_that_are_not_valid_events(start_consumer, redis_client, visit):
    """The type of such an entry is unknown, whatever its fields say."""
    relay = start_consumer(max_attempts=1)
    redis_client.xadd(ORDERS_KEY, {"type": "x", "data": '{"iban": "DE02"}', "id": "none"})
    redis_client.xadd(ORDERS_KEY, {"typ": "x", "data": '{"iban": "DE02"'})
    relay.facts.wait_for(ConsumerDeadLettered, count=2)
    ids = [letter.id for letter in relay.consumer_dead_letters.list()]
    for options in ({}, *HIDING):
        visitor = visit(relay, **options)
        visitor.log_in()
        assert ("DE02" in visitor.get("/consumer-dead-letters").text) is (options == {})
        for id in ids:
            assert ("DE02" in visitor.get(f"/consumer-dead-letters/{id}").text) is (options == {}), (id, options)


@pytest.mark.extended
def test_a_declined_replay_is_not_advised_again(start_consumer, engine, effects, visit):
    def handle(session: Any, event: Any) -> None:
        assert event.data != 1
        write(session, event)

    relay = start_consumer(handle, declare={"on_replay": "decline"}, max_attempts=1)
    first, _ = record_orders(relay, engine, [order("A", 1), order("A", 2)])
    effects.wait_for(1)
    number = relay.consumer_dead_letters.list()[0].id
    visitor = visit(relay)
    visitor.log_in()
    paths = (f"/consumer-dead-letters/{number}", f"/events/{first.event_id}")
    advice, highlight, traceback = "Fix the handler", 'class="main" name="do" value="replay', "assert event.data != 1"
    for path in paths:
        page = visitor.get(path).text
        assert (advice in page, highlight in page, traceback in page) == (True, True, True)
    relay.consumer_dead_letters.replay([number])
    wait_until(relay.consumer_dead_letters.count)
    for path in paths:
        page = visitor.get(path).text
        assert "replay it out of order" in page
        assert (advice in page, highlight in page, traceback in page) == (False, False, True)
    assert ">overtaken<" in visitor.get("/consumer-dead-letters?error=AssertionError").text


@pytest.mark.extended
def test_consumer_dead_letters(start_consumer, redis_client, visit):
    broken = True

    def handle(session: Any, event: Any) -> None:
        if broken:
            raise ValueError("no such player")

    relay = start_consumer(handle, max_attempts=2)
    add_entry(redis_client, "A", 1)
    relay.facts.wait_for(ConsumerDeadLettered)
    visitor = visit(relay)
    visitor.log_in()
    page = visitor.get("/consumer-dead-letters").text
    assert "no such player" in page
    (id_,) = re.findall(r'name="id" value="(\d+)"', page)
    assert "No consumer dead letters match" in visitor.get("/consumer-dead-letters?consumer=other").text
    page = visitor.get(f"/consumer-dead-letters/{id_}").text
    assert "billing" in page
    assert "order.paid" in page
    broken = False
    preview, _ = act(visitor, "consumer-dead-letters", "replay-matching", ("consumer", "billing"))
    assert "Replay 1 consumer dead letter?" in preview.text
    wait_until(lambda: "DONE" in visitor.get(f"/consumer-dead-letters/{id_}").text)
    assert "consumer-replay" in visitor.get("/audit").text


@pytest.mark.extended
@pytest.mark.parametrize(("behind", "shown"), [(2, "2"), (5, "at least 3")])
def test_the_page_of_an_event_says_when_it_has_stopped_counting(behind, shown, producer, engine, admin, monkeypatch):
    for module in ("formatting", "sql.find_events"):
        monkeypatch.setattr(f"zzol_relay.operations.{module}.CAP", 3)
    first, *_ = record(producer, engine, "A", 1 + behind)
    assert f"Its channel has {shown} later events waiting for it." in admin.get(f"/events/{first.event_id}").text
    make_dead(engine, "sequence = 1")
    assert f"<strong>{shown} later events</strong>" in admin.get(f"/events/{first.event_id}").text


@pytest.mark.extended
@pytest.mark.parametrize("on_replay", ["decline", "apply"])
def test_the_confirmation_offers_to_apply_overtaken_events(on_replay, start_consumer, engine, effects, visit):
    def handle(session: Any, event: Any) -> None:
        assert event.data == 2 or event.replayed
        write(session, event)

    relay = start_consumer(handle, declare={"on_replay": on_replay}, max_attempts=1)
    record_orders(relay, engine, [order("A", 1), order("A", 2), order("B", 3)])
    wait_until(lambda: relay.consumer_dead_letters.count() == 2 and effects.count())
    visitor = visit(relay)
    visitor.log_in()
    form = {"do": "replay-matching", "expected": "2"}

    def is_offered():
        page = visitor.query("/consumer-dead-letters/preview", form).text
        return "For 1 event, the consumer has already applied" in page and 'name="out_of_order"' in page

    # The dashboard learns the consumer's policy from a heartbeat.
    wait_until(lambda: is_offered() == (on_replay == "decline"))
    visitor.post("/consumer-dead-letters/act", form | ({"out_of_order": "yes"} if on_replay == "decline" else {}))
    effects.wait_for(3)


def test_the_confirmation_offers_to_include_older_letters(start_consumer, engine, effects, visit):
    def handle(session: Any, event: Any) -> None:
        if not event.replayed:
            raise ValueError("odd" if event.data % 2 else "even")
        write(session, event)

    relay = start_consumer(handle, max_attempts=1)
    record_orders(relay, engine, [order("A", number) for number in range(1, 6)] + [order("B", 7), order("C", 8)])
    wait_until(lambda: relay.consumer_dead_letters.count() == 7)
    (first, *_) = relay.consumer_dead_letters.list(DeadLetterFilter(channel="orders:A"))
    visitor = visit(relay)
    visitor.log_in()
    preview, _ = act(visitor, "consumer-dead-letters", "replay-matching", ("error", "even"))
    job = f"/jobs/{relay.dead_letters.audit(1)[0].detail['job']}"
    assert "2 events are behind older dead letters" in preview.text
    assert "Also replay the 2 older dead letters" in preview.text
    wait_until(lambda: "2 events were held back" in visitor.get(job).text)
    assert visitor.get(f"{job}?only=held").text.count(f"behind dead letter {first.id}<") == 2
    (next_step,) = re.findall('href="([^"]+)">Replay them with the older', visitor.get(job).text)
    ticked = 'name="with_older" value="yes" checked'
    assert (ticked in preview.text, ticked in visitor.get(next_step.replace("&amp;", "&")).text) == (False, True)

    form = {"do": "replay-matching", "error": "even", "expected": "2", "with_older": "yes"}
    visitor.post("/consumer-dead-letters/act", form)
    effects.wait_for(5)
    assert (effects.of("A"), relay.consumer_dead_letters.count()) == ([1, 2, 3, 4], 2)
