"""A pause stops a consumer or a stream in all processes, loses nothing, and is shown until somebody lifts it."""

import pytest

from tests.support import outbox
from tests.support.cli import run_cli
from tests.support.consumers import KEY, ORDERS, add_numbers, order, pending, record, write
from tests.support.dashboard import READONLY
from tests.support.databases import ON_ONE_DATABASE
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, PausedError

pytestmark = pytest.mark.usefixtures("relay_tables")


def test_events_of_a_paused_stream_wait_and_others_go_on(engine, make_relay, producer, redis_client):
    relay = make_relay(engine, [*outbox.STREAMS, ORDERS], batch_rows=2)
    relay.beat()
    producer.pauses.pause("stream", "room", reason="a migration", actor="ann")
    wait_until(relay.paused)
    outbox.record(relay, engine)
    outbox.record(producer, engine, count=4)
    with pytest.raises(PausedError, match="room is paused by ann: a migration"):
        relay.publish_sync("room:A", "tap")
    # After the commit, by the poller, and directly.
    record(relay, engine, [order("A", 1)])
    record(make_relay(engine, [ORDERS], start=False), engine, [order("A", 2)])
    relay.publish_sync("orders:A", "tap")
    outbox.execute(engine, "UPDATE zzol_outbox_event SET due_at = created_at WHERE channel = 'room:A'")
    assert relay.run_once() <= 1
    wait_until(lambda: statuses(engine) == {"PENDING": 5, "PUBLISHED": 2})
    assert (entries(redis_client), redis_client.xlen(KEY)) == ([], 3)

    assert producer.pauses.resume("stream", "room")
    wait_until(lambda: [entry.sequence for entry in entries(redis_client)] == [1, 2, 3, 4, 5])
    assert outbox.column(engine, "SELECT MAX(retry_count) FROM zzol_outbox_event") == [0]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_process_that_starts_during_a_pause_publishes_nothing(engine, make_relay, producer, redis_client):
    producer.pauses.pause("all", reason="a restore")
    outbox.record(producer, engine, "A")
    outbox.record(make_relay(engine), engine, "B")
    assert (producer.run_once(), entries(redis_client)) == (0, [])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_paused_consumer_waits_and_others_go_on(engine, make_relay, producer, effects, redis_client):
    producer.pauses.pause("consumer", "billing", reason="the bank is down", force=True)
    mailed = []
    relay = make_relay(engine, [ORDERS], start=False)
    relay.consumer("billing", stream="orders")(write)
    relay.consumer("mail", stream="orders")(lambda session, event: mailed.append(event.data))
    redis_client.xgroup_create(KEY, "billing", "0", mkstream=True)
    relay.start()
    for number in (1, 2, 3):
        add_numbers(redis_client, "A", [number])
        wait_until(lambda: len(mailed) == redis_client.xlen(KEY))
    assert (effects.count(), pending(redis_client)) == (0, [])
    producer.pauses.resume("consumer", "billing")
    wait_until(lambda: effects.of("A") == [1, 2, 3])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_pause_also_stops_retries(engine, start_consumer, effects):
    broken = [True]

    def handle(session, event):
        if broken:
            raise LookupError
        write(session, event)

    relay = start_consumer(handle, max_attempts=10_000)
    record(relay, engine, [order("A", 1)])
    wait_until(relay.retries.count)
    relay.pauses.pause("all", reason="a bug")
    relay.facts.wait_for_beats("pauses", 5)
    # An attempt that began before the pause runs to its end.
    wait_until(lambda: not relay._process.consumers._running["billing"]._busy)
    broken.clear()
    relay.facts.wait_for_beats("pauses", 5)
    assert effects.count() == 0
    relay.pauses.resume("all")
    effects.wait_for(1)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_handler_that_publishes_to_a_paused_stream_waits_alone(producer, start_consumer, effects, redis_client):
    def handle(session, event):
        if event.key == "A":
            relay.publish_sync("orders:A", "shown")
        write(session, event)

    producer.pauses.pause("stream", "orders", reason="a migration", force=True)
    relay = start_consumer(handle, declare={"types": ["order.paid"]}, max_attempts=1)
    add_numbers(redis_client, "A", [1])
    add_numbers(redis_client, "B", [1])
    wait_until(lambda: effects.all() == [("B", 1)] and relay.retries.count())
    producer.pauses.resume("stream", "orders")
    effects.wait_for(2)


@ON_ONE_DATABASE
def test_mistakes_pause_nothing(producer):
    producer.beat()
    for kind, name, reason, message in (
        ("stream", "rooms", "a typo", "known: room"),
        ("stream", "room", " ", "needs a reason"),
        ("stream", "", "no name", "with a name"),
        ("all", "room", "a name", "without one"),
        ("consumer", "bïlling", "not ASCII", "is not a name"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            producer.pauses.pause(kind, name, reason=reason)
    assert producer.pauses.list() == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_pause_is_shown_everywhere_until_it_is_lifted(engine, database_url, redis_server, producer, visit):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    (event,) = outbox.record(producer, engine)
    assert run_cli("pause", "all", "--reason", "a restore", "--by", "ann", **env).out == "paused\n"
    assert run_cli("pause", "all", "--reason", "a restore", "--by", "ann", **env).out == "paused already\n"
    assert "Everything is paused by ann: a restore" in run_cli("status", **env).out
    assert "zzol-relay resume all" in run_cli("dead-letters", "list", **env).err
    reader = visit()
    reader.log_in(READONLY)
    assert reader.post("/pauses/resume", {"subject": "all"}).status == 403
    for path in ("/", "/state.json", "/retries", "/dead-letters", "/find", "/pauses", f"/events/{event.event_id}"):
        assert "a restore" in reader.get(path).text, path

    assert [run_cli("resume", "all", "--by", "bob", **env).code for _ in range(2)] == [0, 1]
    assert "a restore" not in reader.get("/find").text
    assert [(each.action, each.actor) for each in producer.dead_letters.audit()] == [
        ("resume", "bob"),
        ("pause", "ann"),
    ]


@ON_ONE_DATABASE
def test_a_relay_can_pause_what_it_declares_before_its_first_heartbeat(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS], start=False)
    relay.consumer("billing", stream="orders")(lambda session, event: None)
    assert relay.pauses.pause("stream", "orders", reason="a migration")
    assert relay.pauses.pause("consumer", "billing", reason="the bank is down")
    with pytest.raises(ConfigurationError, match=r"declares the consumer 'orders' \(known: billing\)"):
        relay.pauses.pause("consumer", "orders", reason="a typing mistake")
