"""Redis fails in many ways. No event is lost, becomes a dead letter or gets out of order."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import UUID

import pytest
import redis
from sqlalchemy import Engine

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import record
from tests.support.streams import entries_in_order, outbox_rows, statuses
from tests.support.telemetry_recorder import TelemetryRecorder, circuit_closed, circuit_opened
from tests.support.timeouts import SHORT
from tests.support.waiting import wait_until
from zzol_relay import Relay, Stream
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import CircuitChanged, DataLossDetected, ShardUnusable

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

STREAMS = [Stream(name="room", shards=2, retention=0)]
ROOMS = "ABCDEF"


@contextmanager
def producing(relay: Relay, engine: Engine) -> Iterator[tuple[Callable[[int], None], list[str]]]:
    """Two threads commit events of six channels. Yields ``wait_for_more(count)``, and the ids of the events."""
    committed: list[str] = []
    stop = threading.Event()

    def produce() -> None:
        for n in itertools.count():
            # A fast machine must neither run out of events nor pile up too many.
            if stop.wait(0.01 if n > 400 else 0):
                return
            (event,) = record(relay, engine, ROOMS[n % 6])
            committed.append(str(event.event_id))

    def wait_for_more(count: int) -> None:
        target = len(committed) + count
        wait_until(lambda: len(committed) >= target, 30)

    with ThreadPoolExecutor(2) as threads:
        producers = [threads.submit(produce) for _ in range(2)]
        try:
            yield wait_for_more, committed
        finally:
            stop.set()
            for producer in producers:
                producer.result(30)


def wait_until_published(engine: Engine, facts: TelemetryRecorder, count: int) -> None:
    facts.wait_until(lambda: statuses(engine) == {"PUBLISHED": count}, timeout=30)


def check(engine: Engine, client: redis.Redis, facts: TelemetryRecorder, committed: list[str]) -> None:
    """Each committed event gets into its stream, once and in order. No attempt was counted."""
    wait_until_published(engine, facts, len(committed))
    found = entries_in_order(client, shards=2)
    assert sorted(entry.event_id for entry in found) == sorted(committed)
    assert {row.retry_count for row in outbox_rows(engine)} == {0}


NO_PASSWORD = ["CONFIG SET requirepass secret", "AUTH secret", "CLIENT KILL TYPE normal SKIPME yes"]


@pytest.mark.parametrize(
    ("break_it", "repair"),
    [
        pytest.param(["REPLICAOF 127.0.0.1 1"], "REPLICAOF NO ONE", id="READONLY"),
        pytest.param(["CONFIG SET maxmemory 1"], "CONFIG SET maxmemory 0", id="OOM"),
        pytest.param(["CONFIG SET min-replicas-to-write 2"], "CONFIG SET min-replicas-to-write 0", id="NOREPLICAS"),
        pytest.param(NO_PASSWORD, "ACL SETUSER default nopass", id="NOAUTH"),
        pytest.param(["ACL SETUSER default -evalsha -eval"], "ACL SETUSER default +@all", id="NOPERM"),
        pytest.param(["ACL SETUSER default -evalsha"], "ACL SETUSER default +@all", id="NOPERM for EVALSHA"),
    ],
)
def test_errors_that_concern_all_events_are_an_outage(
    engine, make_relay, own_redis, facts, break_it, repair, own_client
):
    relay = make_relay(engine, STREAMS, redis_url=own_redis.url, poller_delay=0.5, max_attempts=2)
    with producing(relay, engine) as (wait_for_more, committed):
        wait_for_more(20)
        for command in break_it:
            own_client.execute_command(*command.split())
        facts.wait_for(circuit_opened)
        wait_for_more(40)
        facts.wait_for_beats("poller", 10)
        # The probe does the same as publishing, so it does not succeed too early.
        assert len(facts.of(CircuitChanged)) == 1
        own_client.execute_command(*repair.split())
        facts.wait_for(circuit_closed)
        wait_for_more(20)
    check(engine, own_client, facts, committed)


@pytest.mark.parametrize("command", ["time", "set", "xadd", "hmget"])
def test_a_command_denied_inside_the_script_is_an_outage(command, engine, make_relay, own_redis, facts, own_client):
    streams = [Stream(name="room", shards=2)]
    relay = make_relay(engine, streams, redis_url=own_redis.url, poller_delay=0.5, max_attempts=2)
    events = record(relay, engine)
    wait_until_published(engine, facts, 1)
    own_client.execute_command("ACL", "SETUSER", "default", f"-{command}")
    events += record(relay, engine, "A")
    events += record(relay, engine, "B", count=3)
    facts.wait_for(circuit_opened)
    # This tries a test write, which must fail for as long as publishing would.
    relay.run_once()
    assert len(facts.of(CircuitChanged)) == 1
    assert len(entries_in_order(own_client, shards=2)) == 1
    own_client.execute_command("ACL", "SETUSER", "default", f"+{command}")
    check(engine, own_client, facts, [str(event.event_id) for event in events])


@pytest.mark.extended
def test_a_restart_with_data_loses_and_repeats_nothing(engine, make_relay, facts):
    """However long the outage is."""
    with RedisServer(config={"appendonly": "yes", "appendfsync": "always"}) as server:
        relay = make_relay(engine, STREAMS, redis_url=server.url, poller_delay=0.5, poll_interval=0.01, max_attempts=2)
        with producing(relay, engine) as (wait_for_more, committed):
            wait_for_more(30)
            for polls in (1, 180):
                server.kill()
                wait_for_more(30)
                # By default, there are 180 polls in 90 seconds.
                facts.wait_for_beats("poller", polls)
                server.start()
                wait_for_more(30)
        with redis.Redis.from_url(server.url, decode_responses=True) as client:
            check(engine, client, facts, committed)
        relay.stop()
    assert facts.of(DataLossDetected) == []


@pytest.mark.extended
def test_a_restart_without_data_is_detected_and_later_events_stay_in_order(
    engine, make_relay, own_redis, facts, own_client
):
    relay = make_relay(engine, STREAMS, redis_url=own_redis.url, poller_delay=0.5)
    with producing(relay, engine) as (wait_for_more, committed):
        wait_for_more(30)
        own_redis.kill()
        facts.wait_for(circuit_opened)
        # The status of older rows says nothing: they may have been in the old Redis, and are marked a moment later.
        last_before = max(row.id for row in outbox_rows(engine))
        wait_for_more(30)
        own_redis.start()
        facts.wait_for(DataLossDetected)
        wait_for_more(30)
    wait_until_published(engine, facts, len(committed))
    found = entries_in_order(own_client, shards=2)
    later = {UUID(bytes=row.event_id) for row in outbox_rows(engine) if row.id > last_before}
    assert len(later) > 50
    assert later <= {UUID(entry.event_id) for entry in found}


def test_events_of_a_broken_shard_wait_while_other_shards_go_on(engine, make_relay, own_redis, facts, own_client):
    """No attempt is counted, and the circuit breaker stays closed."""
    relay = make_relay(engine, STREAMS, redis_url=own_redis.url, max_attempts=2)
    own_client.set("zzol:{room:0}", "not a stream")
    with producing(relay, engine) as (wait_for_more, committed):
        wait_for_more(60)
    facts.wait_for(ShardUnusable, count=3)
    facts.wait_for_beats("poller", 20)

    def statuses_of(shard: str) -> set[str]:
        return {row.status for row in outbox_rows(engine) if row.stream_key == shard}

    facts.wait_until(lambda: statuses_of("zzol:{room:1.36}") == {"PUBLISHED"})
    assert statuses_of("zzol:{room:0}") <= {"PENDING", "IN_PROGRESS"}
    own_client.delete("zzol:{room:0}")
    check(engine, own_client, facts, committed)
    assert facts.of(CircuitChanged) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "fault",
    [
        lambda proxy: proxy.cut_after(client_bytes=7_000),
        lambda proxy: proxy.cut_after(server_bytes=900),
        lambda proxy: proxy.drop_replies(after_bytes=500),
        lambda proxy: proxy.drop_replies(),
        lambda proxy: proxy.cut(reset=True),
    ],
    ids=["request cut mid-pipeline", "reply cut mid-pipeline", "half the replies lost", "all replies lost", "reset"],
)
def test_a_network_fault_in_the_middle_of_a_batch(
    engine, make_relay, redis_proxy, proxied_url, redis_client, facts, fault
):
    """Redis may have executed any part of the batch."""
    producer = make_relay(engine, STREAMS, worker=False, mode="polling")
    committed = [str(event.event_id) for room in ROOMS for event in record(producer, engine, room, 20)]
    worker = make_relay(engine, STREAMS, worker=False, redis_url=proxied_url, redis_timeout=SHORT)
    fault(redis_proxy)
    worker.run_once()
    redis_proxy.heal()
    facts.wait_until(lambda: worker.run_once() >= 0 and statuses(engine) == {"PUBLISHED": 120})
    check(engine, redis_client, facts, committed)


@pytest.mark.extended
def test_stalls_of_two_seconds_lose_and_reorder_nothing(
    engine, make_relay, redis_proxy, proxied_url, redis_client, facts
):
    relay = make_relay(engine, STREAMS, redis_url=proxied_url, poller_delay=0.5)
    with producing(relay, engine) as (wait_for_more, committed):
        wait_for_more(20)
        redis_proxy.stall()
        resuming = threading.Timer(2.0, redis_proxy.resume)
        resuming.start()
        wait_for_more(10)
        resuming.join()
        wait_for_more(20)
    check(engine, redis_client, facts, committed)
