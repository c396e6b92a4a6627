"""Stores, reads and runs one of everything, with the version of zzol_relay that PYTHONPATH chooses.

Usage: upgrade_peer.py NAME, with DATABASE_URL and ZZOL_REDIS_URL. Each line of its input names a function of this file.
The answer is a line with that name and the result as JSON. Only the public API is used.
"""

import asyncio
import contextlib
import inspect
import os
import sys
import time
import uuid
from datetime import timedelta

import msgspec
import redis
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from websockets.asyncio.server import serve

import zzol_relay
from zzol_relay import DeadLetterFilter, Event, RejectedError, Relay, Stream, migrate, stream_keys

NAME = sys.argv[1]
STREAMS = [Stream(name="order", groups=True), Stream(name="mail"), Stream(name="room", shards=2)]
ONCE = Event("room:B", "t", "once", event_id=uuid.UUID(int=1))
IS_0_1 = not hasattr(Relay, "cancel")
"""It has no pauses, retries, scheduled events or stored procedures."""
if not IS_0_1:
    from zzol_relay import sql_api
engine = create_engine(os.environ["DATABASE_URL"])
running = contextlib.AsyncExitStack()


def make_relay(**options):
    return Relay(engine, STREAMS, name=NAME, **{"redis_timeout": 10, "poll_interval": 0.1, **options})


def record(relay, channel, data, **options):
    with Session(engine) as session, session.begin():
        return relay.record(session, Event(channel, "t", data, correlation_id="evening ☕"), **options)


def bill(relay, *, broken, **options):
    @relay.consumer("billing", stream="order", **options)
    def handle(session, event):
        if event.key == "rejected":
            raise RejectedError("no such customer")
        if broken and event.key in ("failed", "failing"):
            raise TimeoutError("the bank does not answer")
        session.execute(text("INSERT INTO billed (what) VALUES (:what)"), {"what": event.data})

    return relay


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def store():
    migrate(engine)
    by_hand = {"mode": "polling", "worker": False}
    impatient = bill(make_relay(max_attempts=1, **by_hand), broken=True)
    patient = bill(make_relay(retry_delay=600, retry_delay_max=600, **by_hand), broken=True)

    def refuse(relay, key):
        """Redis refuses this event until the test deletes the list."""
        event = record(relay, f"order:{key}", key)
        with redis.Redis.from_url(relay.settings.redis_url) as client:
            _make_redis_refuse(client, event)
        relay.run_once()

    for key in ("applied", "rejected", "failed"):
        record(impatient, f"order:{key}", key)
    refuse(impatient, "discarded")
    impatient.dead_letters.discard(DeadLetterFilter(channel="order:discarded"), actor="ann")
    refuse(impatient, "dead")
    record(impatient, "order:dead", "behind dead")
    with impatient:
        wait_until(impatient.consumer_dead_letters.count)
    record(patient, "order:failing", "failing")
    refuse(patient, "refused")
    facts = []
    patient.observe(facts.append)
    with patient:
        wait_until(lambda: any(type(fact).__name__ == "ConsumerFailed" for fact in facts))
        wait_until(lambda: IS_0_1 or patient.retries.count(DeadLetterFilter(channel="order:failing")))

    relay = make_relay(**by_hand)
    relay.publish_sync(ONCE, once=True)

    # A poller dies after Redis has taken its event, and before it has marked the row.
    record(relay, "order:claimed", "claimed")
    if not (child := os.fork()):
        engine.dispose(close=False)
        relay.observe(lambda fact: os._exit(0) if type(fact).__name__ == "Published" else None)
        relay.run_once()
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0

    record(relay, "order:applied", "pending")
    if not IS_0_1:
        _store_what_came_later(relay)
    relay.beat()


def _store_what_came_later(relay):
    relay.pauses.pause("stream", "mail", reason="the provider is down", actor="bob", force=True)
    record(relay, "mail:ann", "paused")
    record(relay, "order:scheduled", "scheduled", at=timedelta(hours=1))
    cancelled = record(relay, "order:scheduled", "cancelled", at=timedelta(hours=1))
    with Session(engine) as session, session.begin():
        relay.cancel(session, cancelled.event_id)
    sql_api.install(engine, STREAMS)
    with engine.begin() as connection:
        connection.exec_driver_sql("""CALL zzol_record('order:sql', 't', '"called"')""")
        connection.exec_driver_sql(
            """CALL zzol_record_at('order:sql', 't', '"called for later"', UTC_TIMESTAMP() + INTERVAL 1 HOUR, @id)"""
        )


def upgrade():
    migrate(engine)


def start():
    """Returns why the relay refuses to start, if it does."""
    try:
        make_relay(worker=False).start().stop()
    except zzol_relay.ConfigurationError as error:
        return str(error)
    return ""


def tap():
    relay = make_relay(worker=False)
    relay.publish_sync(Event("room:A", "t", NAME))
    relay.stop()


def report():
    """What an operator can read."""
    with contextlib.ExitStack() as end:
        relay = make_relay(worker=False)
        end.callback(relay.stop)
        rows = relay.events.of_correlation("evening ☕") + relay.events.of_channel("order:sql")
        status = relay.status()
        return {
            "rows": rows,
            "histories": [relay.events.history(row.event_id) for row in rows],
            "dead letters": relay.dead_letters.list(),
            "consumer dead letters": relay.consumer_dead_letters.list(),
            "retries": [] if IS_0_1 else relay.retries.list(),
            "pauses": [] if IS_0_1 else relay.pauses.list(),
            "audit": relay.dead_letters.audit(),
            "backlog": {str(name): count for name, count in status.backlog.by_status.items()},
            "processes": [(each.name, each.version, each.role) for each in status.instances],
        }


async def hub():
    """Returns the port."""
    relay = await running.enter_async_context(make_relay(worker=False))
    started = await running.enter_async_context(relay.hub("room", tokens=None, anonymous=True))
    server = await running.enter_async_context(
        serve(started.websocket_handler, "127.0.0.1", 0, **started.websocket_options)
    )
    return server.sockets[0].getsockname()[1]


async def project():
    """Each state says which version has applied which entry. So it shows what came from a snapshot."""

    def apply(state, entry):
        return [*(state or ()), f"{NAME}: {entry.json()}"], None

    relay = make_relay(worker=False)
    async with relay, relay.projection("log", stream="room", state=list[str], apply=apply) as log:
        return dict(log)


async def repeat():
    """Repeats what must happen only once. Returns the entry of the event, and whether the guard was passed."""
    async with make_relay(worker=False) as relay, relay.guard("email", ONCE.event_id) as first:
        return await relay.publish(ONCE, once=True), first


async def work():
    """Polls and consumes from now on, and records ten events of a channel that the other version uses too."""
    # Billing only adds rows, so it also takes a replayed event that a later one has overtaken.
    relay = bill(make_relay(consumer_idle=0.5, recovery_interval=0.2), broken=False, on_replay="apply")
    await running.enter_async_context(relay)
    for number in range(10):
        await asyncio.to_thread(record, relay, "order:shared", f"{NAME} {number}")


async def deploy():
    """Polls, consumes and serves clients from now on. Returns the hub's port."""
    relay = make_relay(max_attempts=2, retry_delay=0.005, consumer_idle=0.5, recovery_interval=0.2)

    @relay.consumer("audit", stream="order", on_replay="apply")
    def handle(session, event):
        if event.key.startswith("failed") and not event.replayed:
            raise TimeoutError("the bank does not answer ☕")
        seen = msgspec.json.encode([NAME, event.replayed, _values_of(event)]).decode()
        session.execute(text("INSERT INTO audited (seen) VALUES (:seen)"), {"seen": seen})

    await running.enter_async_context(relay)
    return await hub()


def backlog():
    return _leave_to_poller(50 * ["room:A", *(f"order:{number}" for number in range(10))])


def dead_letters():
    """Events that fail in the consumer or in the outbox. Each key names the version that will replay it."""
    keys = [f"{kind}-{replayer}" for kind in ("failed", "refused") for replayer in ("old", "new", "both")]
    return _leave_to_poller(3 * [f"order:{key}" for key in keys])


def replay(replayer=NAME):
    """Returns how many dead letters of the outbox and of the consumer were replayed."""
    with make_relay(worker=False) as relay:
        return [
            relay.dead_letters.replay(DeadLetterFilter(channel=f"order:refused-{replayer}")),
            relay.consumer_dead_letters.replay(DeadLetterFilter(channel=f"order:failed-{replayer}")),
        ]


def replay_for_both():
    return replay("both")


def _leave_to_poller(channels):
    """Records an event in each channel, and returns their values."""
    events = [
        Event(channel, "t", [NAME, number, 2**60 + 1, 0.1, None, {"text": "🎲"}], correlation_id="evening ☕")
        for number, channel in enumerate(channels)
    ]
    relay = make_relay(mode="polling", worker=False)
    with redis.Redis.from_url(relay.settings.redis_url) as client, relay.begin(engine) as connection:
        recorded = relay.record_all(connection, events)
        for event in recorded:
            if event.key.startswith("refused"):
                _make_redis_refuse(client, event)
    relay.stop()
    return [_values_of(event) for event in recorded]


def _make_redis_refuse(client, event):
    client.lpush(f"{stream_keys('zzol', 'order', 1)[0]}:seen:{event.event_id}", "of the wrong type")


def _values_of(event):
    names = ("channel", "sequence", "event_id", "type", "data", "correlation_id", "schema_version", "occurred_at")
    return {name: getattr(event, name) for name in names}


async def stop():
    await running.aclose()


def main():
    print("ready", zzol_relay.__file__, flush=True)
    with asyncio.Runner() as runner:
        while name := runner.run(asyncio.to_thread(sys.stdin.readline)).strip():
            result = globals()[name]()
            result = runner.run(result) if inspect.iscoroutine(result) else result
            print(name, msgspec.json.encode(result, enc_hook=repr).decode(), flush=True)


if __name__ == "__main__":
    main()
