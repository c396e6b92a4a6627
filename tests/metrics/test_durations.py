"""The durations of handlers and callbacks, and the report of a slow handler."""

import asyncio
import logging
import threading
import time
from contextlib import AsyncExitStack

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import add, serving
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.base.deployment.sql.heartbeat import Activity
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.reporting.histogram import Histogram
from zzol_relay.base.telemetry import ConsumerDeadLettered, ConsumerHandled
from zzol_relay.consumers.monitoring import handler_timer
from zzol_relay.consumers.monitoring.activity import ActivityWindow
from zzol_relay.metrics import Metrics

STREAMS = [Stream(name="room", groups=True)]


def call_service(answered):
    answered.wait(120)


async def await_service(answered):
    await asyncio.to_thread(answered.wait, 120)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("kind", ["def", "async def", "blocked loop"])
async def test_a_slow_handler_is_reported_with_its_line(kind, engine, database, make_relay, monkeypatch, caplog):
    answered = threading.Event()
    entered = threading.Event()

    def handle(session, event):
        entered.set()
        call_service(answered)

    async def handle_async(session, event):
        entered.set()
        if kind == "blocked loop":
            call_service(answered)
        await await_service(answered)

    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    producer = make_relay(engine, STREAMS)
    relay = make_relay(engine if kind == "def" else async_engine, STREAMS, start=False, worker=False, name="box")
    relay.consumer("billing", stream="room")(handle if kind == "def" else handle_async)
    value = Metrics(CollectorRegistry()).attach(relay).registry.get_sample_value
    code = (await_service if kind == "async def" else call_service).__code__
    line = f"metrics/test_durations.py:{code.co_firstlineno + 1} in {code.co_name}"

    def findings():
        relay._process.beat()
        return [each for each in producer.diagnose() if each.name == "slow-handler:billing"]

    def investigate():
        monkeypatch.setattr(handler_timer, "_SLOW_SECONDS", 3600.0)
        with Session(engine) as session, session.begin():
            producer.record(session, "room:A", "paid", {"card": "secret"})
        try:
            wait_until(entered.is_set)
            began = time.monotonic()
            assert not findings()
            monkeypatch.setattr(handler_timer, "_SLOW_SECONDS", 0.0)
            wait_until(lambda: any(line in each.problem for each in findings()))
            (finding,) = findings()
            return finding, time.monotonic() - began
        finally:
            answered.set()

    def handled():
        relay._process.beat()
        return [one.handled for each in InstanceStore(database).all() for one in each.heartbeat.activity.values()]

    async with AsyncExitStack() as stack:
        stack.push_async_callback(async_engine.dispose)
        await stack.enter_async_context(relay)
        finding, seconds = await asyncio.to_thread(investigate)
        await asyncio.to_thread(wait_until, lambda: handled() == [1] and not findings())
        assert value("zzol_consumer_handler_seconds_count", {"consumer": "billing"}) == 1
        assert value("zzol_consumer_handler_seconds_sum", {"consumer": "billing"}) >= seconds
    (logged,) = (each for each in caplog.records if "a handler is slow" in each.getMessage())
    assert (logged.levelno, logged.consumer, logged.channel) == (logging.WARNING, "billing", "room:A")
    assert logged.location.startswith("metrics/test_durations.py:")
    assert finding.level == "warning"
    assert f"on event {logged.event_id} in process box." in finding.problem
    assert "secret" not in f"{finding} {vars(logged)}"


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
async def test_callbacks_are_measured_by_name_also_if_they_fail(engine, make_relay, redis_client):
    async def fail():
        await asyncio.sleep(0.02)
        raise ValueError

    relay = make_relay(engine, start=False, worker=False)
    value = Metrics(CollectorRegistry()).attach(relay).registry.get_sample_value
    callbacks = {"subscribe": lambda member: True, "render": lambda entry: entry.data, "rpc": lambda *call: fail()}
    async with relay, serving(relay, **callbacks) as server:
        peer = await server.peer("A")
        await peer.ask("rpc", method="one", data={})
        await peer.ask("rpc", method="another", data={})
        add(redis_client, "A", 1)
        await peer.has(1)
        counts = {name: value("zzol_hub_callback_seconds_count", {"callback": name}) for name in (*callbacks, "send")}
        assert counts == {"subscribe": 1, "render": 1, "rpc": 2, "send": None}
        assert value("zzol_hub_callback_seconds_sum", {"callback": "rpc"}) > 0.03


def test_the_heartbeat_has_only_the_last_minute():
    durations = Histogram()
    passed_on = []
    window = ActivityWindow(durations, passed_on.append, now=0.0)
    events = [ConsumerHandled("billing", applied=7, duplicates=2), ConsumerDeadLettered("billing", "1-0", "error")]
    window.observe(events[0])
    durations.add(0.001)
    assert window.report(10.0) == Activity(window=10.0, handled=7, buckets=[(1, 1)], seconds=0.001)
    window.observe(events[1])
    assert window.report(70.0) == Activity(window=60.0, failed=1, buckets=[])
    assert window.report(130.0) is None
    assert passed_on == events
