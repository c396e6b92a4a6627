"""A consumer batches the events that already wait, and waits for more only with ``linger``."""

import asyncio
import datetime
import threading
from types import SimpleNamespace

import pytest
from sqlalchemy import event as events

from tests.support.consumers import ORDERS, SHARING, add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import ConfigurationError, Relay
from zzol_relay.consumers.scheduling import batching

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.mark.extended
@pytest.mark.parametrize(("declare", "longest_wait"), [(SHARING, 0), ({"linger": 0.025}, 0.025)])
def test_only_linger_makes_a_busy_consumer_wait(
    declare, longest_wait, start_consumer, redis_client, effects, monkeypatch
):
    """The clock advances only while the consumer waits, so the load is high on any machine."""
    waits = [0]

    async def sleep(seconds):
        waits.append(seconds)

    monkeypatch.setattr(batching, "time", SimpleNamespace(monotonic=lambda: sum(waits)))
    monkeypatch.setattr(batching, "asyncio", SimpleNamespace(sleep=sleep, Event=asyncio.Event))
    for module in ("execution", "transactions.planned_batch", "handler_calls"):
        monkeypatch.setattr(f"zzol_relay.consumers.{module}.time", batching.time)
    for number in range(60):
        add_numbers(redis_client, f"C{number}", [1])
    start_consumer(declare=declare)
    effects.wait_for(60)
    for number in range(1, 6):
        add_numbers(redis_client, "A", [number])
        effects.wait_for(60 + number)
    assert max(waits) == pytest.approx(longest_wait)


@pytest.mark.parametrize("linger", [0.025, "25ms", datetime.timedelta(milliseconds=25)])
def test_linger_is_a_duration(linger, engine):
    relay = Relay(engine, [ORDERS])
    relay.consumer("billing", stream="orders", linger=linger)(write)
    assert relay._process.consumers.declared["billing"].linger == 0.025


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [*({"linger": each} for each in (-1, 25, float("nan"), True, "soon")), {"linger": 0.1, "own_transaction": True}],
    ids=str,
)
def test_a_wrong_linger_is_refused(options, engine):
    with pytest.raises(ConfigurationError, match=r"billing.*linger"):
        Relay(engine, [ORDERS]).consumer("billing", stream="orders", **options)(write)


@pytest.mark.extended
@pytest.mark.parametrize("place", ["new key", "existing key", "nested"])
def test_no_handler_sees_the_connection_info_of_another(place, start_consumer, redis_client, engine, make_engine):
    own = make_engine(engine.url)
    seen = []

    @events.listens_for(own, "checkin")
    def clear(connection, record):
        record.info.pop("tenant", None)

    @events.listens_for(own, "checkout")
    def prepare(connection, record, proxy):
        if place == "existing key":
            record.info["tenant"] = None
        if place == "nested":
            record.info["context"] = {}

    def handler(session, event):
        info = session.connection().info
        context = info.get("context", info)
        seen.append(context.get("tenant"))
        context["tenant"] = event.data

    add_numbers(redis_client, "A", range(1, 21))
    start_consumer(handler, declare=SHARING, on=own)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == [None] * 20


@pytest.mark.extended
@pytest.mark.parametrize("use", ["constant", "empty list", "timestamp"])
def test_instrumentation_in_connection_info_does_not_prevent_batching(
    use, start_consumer, redis_client, engine, make_engine, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.handler_calls._TIME_SLICE_SECONDS", 60.0)
    own = make_engine(engine.url)
    if use == "timestamp":
        events.listen(own, "before_cursor_execute", lambda connection, *_: connection.info.update(began=object()))
    else:
        value = 1 if use == "constant" else []
        events.listen(own, "checkout", lambda connection, record, proxy: record.info.update(value=value))
    sessions = set()
    add_numbers(redis_client, "A", range(1, 21))
    start_consumer(lambda session, event: sessions.add(session), declare=SHARING, on=own)
    wait_until(lambda: group_is_done(redis_client))
    assert len(sessions) == 1


@pytest.mark.extended
def test_handlers_that_suddenly_hang_still_get_all_workers(start_consumer, redis_client, effects):
    hanging, may_go_on = set(), threading.Event()

    def hang(session, event):
        hanging.add(event.key)
        assert may_go_on.wait(MAX_WAIT)
        write(session, event)

    for channel in "ABCD":
        add_numbers(redis_client, channel, [1])
    start_consumer(hang, declare=SHARING, consumer_concurrency=4)
    try:
        wait_until(lambda: len(hanging) == 4)
    finally:
        may_go_on.set()
    wait_until(lambda: group_is_done(redis_client))
    assert effects.count() == 4
