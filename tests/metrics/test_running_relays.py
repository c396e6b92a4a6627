"""Metrics of relays that run. tests/metrics/test_values.py has the value of each metric."""

import dataclasses
import time
import uuid
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import add, serving
from tests.support.outbox import KEY, STREAMS, execute, record
from tests.support.rows import rows_read
from tests.support.waiting import until, wait_until
from zzol_relay import Event, InboundEvent, RejectedError, Relay, Stream
from zzol_relay.metrics import METRICS, Metrics
from zzol_relay.operations.sql.statistics import StatisticsStore
from zzol_relay.telemetry import SubscriptionRead

KINDS = {metric.name: metric.kind for metric in METRICS}


class Watch:
    """Reads the metrics of one relay."""

    def __init__(self, relay: Relay) -> None:
        self.registry = CollectorRegistry()
        Metrics(self.registry).attach(relay)

    def __call__(self, name: str, **labels: str) -> float:
        """The value of ``zzol_<name>``; of a histogram the count; 0 if there is no such sample."""
        suffix = {"counter": "_total", "histogram": "_count"}.get(KINDS[f"zzol_{name}"], "")
        return self.registry.get_sample_value(f"zzol_{name}{suffix}", labels) or 0.0


@pytest.fixture(autouse=True)
def long_scrape_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a scrape leaves the backlog out if the machine stalls."""
    monkeypatch.setattr(Relay.gauges, "__defaults__", (30.0,))


@pytest.fixture
def idle(engine: Engine, relay_tables: Any, make_relay: Any) -> Relay:
    """It records rows that are due at once, and publishes only when the test says so."""
    return make_relay(engine, STREAMS, mode="polling", worker=False, start=False, database_pool=1)


@ON_ONE_DATABASE
def test_commits_update_the_outbox_metrics(engine, relay_tables, make_relay, facts):
    relay: Relay = make_relay(engine, STREAMS, start=False)
    value = Watch(relay)
    relay.start()
    began = time.time()
    for _ in range(3):
        record(relay, engine)
    facts.wait_until(lambda: value("outbox_settled", path="after_commit") == 3)
    assert value("outbox_recorded") == value("outbox_published", path="after_commit") == 3
    total = value.registry.get_sample_value("zzol_outbox_commit_to_publish_seconds_sum", {"path": "after_commit"})
    assert total is not None
    assert 0.0001 < total < 3 * (time.time() - began), "it includes the time that Redis took"
    assert began - 5 < value("outbox_last_published_timestamp_seconds") < time.time() + 5
    loops = ("poller", "settler", "dispatcher", "heartbeat")
    wait_until(lambda: all(value("loop_last_success_timestamp_seconds", loop=loop) for loop in loops))
    for loop in loops:
        assert began - 1 < value("loop_last_success_timestamp_seconds", loop=loop) <= time.time(), loop


@pytest.mark.extended
def test_the_backlog(engine, idle):
    value = Watch(idle)
    record(idle, engine, count=5)
    older = "UPDATE zzol_outbox_event SET created_at = created_at - INTERVAL 100 SECOND WHERE sequence = :sequence"
    execute(engine, older, sequence=3)
    assert value("outbox_backlog", status="PENDING") == 5
    assert value("outbox_oldest_unpublished_age_seconds") < 50, "the event with the lowest id counts as the oldest"
    execute(engine, older, sequence=1)
    assert 100 <= value("outbox_oldest_unpublished_age_seconds") < 150
    assert idle.run_once() == 5
    assert value("outbox_backlog", status="PENDING") == value("outbox_oldest_unpublished_age_seconds") == 0


@pytest.mark.extended
def test_the_backlog_is_counted_up_to_a_limit(engine, idle, monkeypatch):
    """Reading it must not read the whole table."""
    monkeypatch.setattr("zzol_relay.operations.sql.statistics.CAP", 20)
    record(idle, engine, count=400)
    assert idle.run_once() == 400
    record(idle, engine, count=400)
    assert idle.status().backlog.by_status == {
        "PENDING": 21, "IN_PROGRESS": 0, "PUBLISHED": 21, "DEAD_LETTER": 0, "DISCARDED": 0
    }  # fmt: skip
    statistics = StatisticsStore(idle._process.database)
    # 21 entries of the index, and as many rows of the derived table, for each status that is full.
    assert rows_read(idle, statistics.waiting) <= 100
    assert rows_read(idle, statistics.backlog) <= 150


@pytest.mark.extended
def test_only_one_process_reports_the_backlog(engine, relay_tables, make_relay):
    relays: list[Relay] = [make_relay(engine, STREAMS, mode="polling", worker=False) for _ in range(3)]
    watches = [Watch(relay) for relay in relays]
    record(relays[0], engine, count=4)

    def reported() -> list[float | None]:
        return [watch.registry.get_sample_value("zzol_outbox_backlog", {"status": "PENDING"}) for watch in watches]

    assert reported() == reported() == [4.0, None, None]
    # When it stops, another one takes over at once.
    relays[0].stop()
    watches.pop(0)
    assert reported() == [4.0, None]
    # When it dies, another one takes over at the end of its lease.
    watches.reverse()
    assert reported() == [None, 4.0]
    execute(engine, "UPDATE zzol_relay_duty SET lease_until = UTC_TIMESTAMP(6) WHERE name = 'gauges'")
    assert reported() == [4.0, None]


@pytest.mark.extended
async def test_a_subscription_reports_its_entries_and_lag(sqlite_engine, make_relay, facts):
    relay: Relay = make_relay(sqlite_engine, STREAMS, worker=False, start=False)
    value = Watch(relay)
    async with relay, relay.subscribe("room"):
        for n in range(3):
            last = await relay.publish("room", "tap", n)
        await facts.until(lambda fact: isinstance(fact, SubscriptionRead) and fact.last_id == last)
        assert value("subscription_entries", stream_key=KEY) == 3
        assert value("subscription_lag_entries", stream_key=KEY) == 0
        assert value("subscription_lag_seconds", stream_key=KEY) == 0
        # As if it had found two entries that it has not read yet.
        shard = relay._process.realtime._feeds["room"].shards[KEY]
        ahead = f"{int(last.partition('-')[0]) + 3000}-0"
        shard.check = dataclasses.replace(shard.check, last=ahead, added=5)
        assert value("subscription_lag_entries", stream_key=KEY) == 2
        assert value("subscription_lag_seconds", stream_key=KEY) == 3


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_consumer_reports_its_outcomes_and_gaps(engine, relay_tables, make_relay, facts, redis_client):
    relay: Relay = make_relay(engine, [Stream(name="orders", groups=True)], worker=False, start=False)
    value = Watch(relay)

    @relay.consumer("billing", stream="orders", types=["good", "no"])
    def handle(session: Session, event: InboundEvent) -> None:
        if event.type == "no":
            raise RejectedError("no")

    # A member that died has read the first event.
    first = Event("orders:A", "good", sequence=1, event_id=uuid.uuid4())
    relay.publish_sync(first)
    redis_client.xgroup_create("zzol:{orders:0}", "billing", "0")
    redis_client.xreadgroup("billing", "dead", {"zzol:{orders:0}": ">"})
    relay.start()
    wait_until(lambda: value("consumer_taken_over", consumer="billing") == 1)
    for type, sequence in (("good", 3), ("good", 2), ("no", 4), ("strange", 5)):
        relay.publish_sync(Event("orders:A", type, sequence=sequence))
    relay.publish_sync(first)

    def handled() -> dict[str, float]:
        outcomes = ("applied", "duplicates", "stale", "rejected", "unknown")
        return {outcome: value("consumer_entries", consumer="billing", outcome=outcome) for outcome in outcomes}

    facts.wait_until(lambda: sum(handled().values()) == 6)
    assert handled() == {"applied": 2, "duplicates": 1, "stale": 1, "rejected": 1, "unknown": 1}
    assert value("consumer_gaps", consumer="billing") == 1


@pytest.mark.extended
async def test_a_hub_reports_its_connections_and_deliveries(sqlite_engine, make_relay, redis_client):
    relay: Relay = make_relay(sqlite_engine, STREAMS, start=False)
    value = Watch(relay)
    async with serving(relay) as server:
        ann, _ = await server.peer("A"), await server.peer("A")
        assert value("hub_connections") == value("hub_subscribed", stream="room", how="fresh") == 2
        add(redis_client, "A", 1, 2)
        await ann.has(1, 2)
        assert (value("hub_entries", stream="room"), value("hub_deliveries", stream="room")) == (2, 4)
        await ann.cut()
        await until(server.closed)
        assert value("hub_closed", reason="left") == value("hub_subscriptions", stream="room") == 1
