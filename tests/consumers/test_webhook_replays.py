"""A webhook's replay never runs beside another request of its channel, and its failures are reported."""

import threading
import time
from contextlib import closing

import pytest
from sqlalchemy.event import listen

from tests.support.backend import SECRET, Backend
from tests.support.consumers import FAST, add_numbers, add_replays, hold, inbox, order
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import DeadLetterFilter, Stream
from zzol_relay.base.redis.keys import shard_of
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.embedded import DatabaseServer

pytestmark = pytest.mark.usefixtures("relay_tables")

SLOW = 1
"""The data of an event whose request lasts until ``backend.go_on`` is set."""
A, B, C, *_ = (name for name in "ABCDEFGH" if shard_of(f"orders:{name}", 2) == 1)
"""Channels of the shard that a second process takes over."""


@pytest.fixture
def backend():
    def answer(events):
        if any(event["data"] == SLOW for event in events):
            backend.go_on.wait(MAX_WAIT)
        return 200

    with closing(Backend(answer)) as backend:
        backend.go_on = threading.Event()
        yield backend.start()
        backend.go_on.set()


@pytest.fixture
def start(engine, make_relay, backend, start_consumer):
    def start(on=engine, **settings):
        stream = Stream(name="orders", groups=True, shards=2)
        relay = make_relay(on, [stream], start=False, webhook_secret=SECRET, **FAST | settings)
        relay.webhook("billing", stream="orders", url=backend.url, timeout="1m")
        return relay.start()

    return start


def runner(relay):
    return relay._process.consumers._running["billing"]


def sent(backend):
    return [event["data"] for _, events in backend.requests for event in events]


@pytest.mark.parametrize("moves", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_live_events_wait_for_a_replay_also_if_the_shard_moves(moves, engine, start, backend):
    add_replays(engine, [(A, SLOW)])
    relay = start(database_pool=1)
    wait_until(lambda: backend.requests)
    if moves:
        second = start()
        wait_until(lambda: runner(second)._shards[1]._has_lease)
    relay.publish_sync(order(A, 2))
    relay.publish_sync(order(B, 3))
    wait_until(lambda: backend.of(f"orders:{B}"))
    assert sent(backend) == [SLOW, 3]
    # A discard finds the dead letter locked.
    assert column(engine, "SELECT fields FROM zzol_inbox_dead_letter FOR UPDATE SKIP LOCKED") == []
    backend.go_on.set()
    wait_until(lambda: backend.of(f"orders:{A}") == [SLOW, 2])


@ON_ONE_DATABASE
@pytest.mark.parametrize("on", ["engine", "sqlite_engine"])
def test_a_slow_replay_holds_up_only_its_own_channel(on, engine, sqlite_engine, start, backend):
    chosen = engine if on == "engine" else sqlite_engine
    relay = start(chosen)
    wait_until(lambda: all(shard.keeps_lease for shard in runner(relay)._shards))
    add_replays(chosen, [(channel, number) for number in range(SLOW, 6) for channel in (A, B)])
    add_replays(chosen, [(C, number) for number in range(2, 6)])
    wait_until(lambda: backend.of(f"orders:{C}") == [2, 3, 4, 5] and sent(backend).count(SLOW) == 2)
    assert len(sent(backend)) == 6
    backend.go_on.set()
    wait_until(lambda: set(column(chosen, "SELECT status FROM zzol_inbox_dead_letter")) == {"DONE"})
    assert backend.of(f"orders:{A}") == backend.of(f"orders:{B}") == [1, 2, 3, 4, 5]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_replays_without_a_key_take_turns_in_a_shared_lane(engine, start, backend, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lanes._UNORDERED_LANES", 1)
    add_replays(engine, [(None, number) for number in range(2, 14)])
    start()
    wait_until(lambda: set(column(engine, "SELECT status FROM zzol_inbox_dead_letter")) == {"DONE"})
    assert sorted(sent(backend)) == list(range(2, 14))


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("processes", [1, 2])
def test_a_replay_waits_for_a_live_request(processes, engine, start, backend):
    *_, reader = (start() for _ in range(processes))
    wait_until(lambda: runner(reader)._shards[1]._has_lease)
    reader.publish_sync(order(A, SLOW))
    wait_until(lambda: backend.requests)
    add_replays(engine, [(A, 2)])
    wait_until(lambda: backend.accepted or runner(reader)._busy == 2)
    reader.publish_sync(order(B, 3))
    wait_until(lambda: backend.of(f"orders:{B}"))
    assert sent(backend) == [SLOW, 3]
    backend.go_on.set()
    wait_until(lambda: backend.of(f"orders:{A}") == [SLOW, 2])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_shard_moves_only_after_its_live_requests(engine, start, backend, monkeypatch):
    first = start()
    first.publish_sync(order(A, SLOW))
    wait_until(lambda: backend.requests)
    start()
    wait_until(lambda: not runner(first)._shards[1].keeps_lease)
    add_replays(engine, [(A, 2)])
    tries = []
    take_lease = ShardReader._take_lease
    monkeypatch.setattr(ShardReader, "_take_lease", lambda shard: tries.append(shard) or take_lease(shard))
    wait_until(lambda: len(tries) >= 10)
    assert sent(backend) == [SLOW]
    backend.go_on.set()
    wait_until(lambda: backend.of(f"orders:{A}") == [SLOW, 2])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_replay_does_not_lock_all_of_sqlite(sqlite_engine, start, backend):
    relay = start(sqlite_engine)
    add_replays(sqlite_engine, [(A, SLOW)])
    wait_until(lambda: backend.requests)
    relay.publish_sync(order(A, 2))
    relay.publish_sync(order(B, 3))
    wait_until(lambda: backend.of(f"orders:{B}"))
    assert sent(backend) == [SLOW, 3]
    backend.go_on.set()
    wait_until(lambda: backend.of(f"orders:{A}") == [SLOW, 2])
    wait_until(lambda: column(sqlite_engine, "SELECT status FROM zzol_inbox_dead_letter") == ["DONE"])


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(("status", "to_probes"), [(401, 401), (503, 503), (503, 200)])
def test_operators_see_why_all_replays_fail(status, to_probes, engine, start, backend):
    backend.answer = lambda events: status if events else to_probes
    add_replays(engine, [(A, 1), (A, 2), (B, 3)])
    relay = start(reconnect_delay=0.01, reconnect_delay_max=0.02, heartbeat_interval=0.2)
    wait_until(lambda: any(f"HTTP {status}" in each.last_error for each in relay.retries.list()))
    wait_until(lambda: f"HTTP {status}" in str(relay.diagnose()))
    assert "needs no pause" in str(relay.diagnose())
    backend.answer = lambda events: 200
    wait_until(lambda: len(backend.accepted) == 3 and not relay.failing() and not relay.retries.list())


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("status", [401, 502])
def test_a_process_without_shards_stops_reporting_a_failing_replay(status, engine, start, backend, monkeypatch):
    backend.answer = lambda events: status
    add_replays(engine, [(A, 2), (A, 3)])
    relay = start(reconnect_delay=0.01, reconnect_delay_max=0.02)
    wait_until(runner(relay).failing)
    monkeypatch.setattr(ShardReader, "keeps_lease", False)
    replayer = runner(relay)._replayer
    wait_until(lambda: replayer._own_shards == [] and runner(relay).failing() is None, timeout=10)
    assert not replayer.queue.has_waits


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_replay_does_not_lock_sqlite_while_it_waits_for_redis(sqlite_engine, start, backend, monkeypatch):
    confirm_lease = ShardReader.confirm_lease
    in_transaction = []

    def confirm(shard):
        opened = filter(None, (each._connection for each in runner(relay)._execution.replays._connections))
        in_transaction.extend(each.in_transaction() for each in opened)
        return confirm_lease(shard)

    monkeypatch.setattr(ShardReader, "confirm_lease", confirm)
    relay = start(sqlite_engine)
    add_replays(sqlite_engine, [(A, 2)])
    wait_until(lambda: backend.accepted)
    assert set(in_transaction) == {False}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_live_event_gets_its_turn_between_replays_while_all_slots_are_taken(engine, start, backend):
    may_end = {10: threading.Event(), 3: threading.Event()}

    def answer(events):
        for number in may_end.keys() & {event["data"] for event in events}:
            may_end[number].wait(MAX_WAIT)
        return 200

    backend.answer = answer
    add_replays(engine, [(A, 10), (A, 11), (C, 12)])
    relay = start(consumer_concurrency=2)
    wait_until(lambda: 10 in sent(backend))
    relay.publish_sync(order(A, 2))
    relay.publish_sync(order(B, 3))
    wait_until(lambda: 3 in sent(backend))
    may_end[10].set()
    wait_until(lambda: 12 in sent(backend))
    may_end[3].set()
    wait_until(lambda: len(backend.accepted) == 5)
    assert backend.of(f"orders:{A}") == [10, 2, 11]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.slow
def test_a_locked_channel_stops_no_other_if_a_lock_timeout_rolls_back(make_engine, start, backend, redis_client):
    backend.go_on.set()
    channels = [name for name in "ABCDEFGH" if shard_of(f"orders:{name}", 2) == 0]
    locked, *others = channels
    with DatabaseServer(kind="mariadb", options=["innodb-rollback-on-timeout"]) as server:
        own = make_engine(server.url)
        TABLES.metadata.create_all(own)
        with own.connect().execution_options(isolation_level="READ COMMITTED") as replay:
            hold(replay, locked)
            for channel in channels:
                add_numbers(redis_client, channel, [1, 2])
            relay = start(own, max_attempts=1)
            wait_until(lambda: all(backend.of(f"orders:{channel}") == [1, 2] for channel in others))
            assert backend.of(f"orders:{locked}") == []
        wait_until(lambda: backend.of(f"orders:{locked}") == [1, 2])
        relay.stop()
        own.dispose()


@pytest.mark.extended
@pytest.mark.parametrize("status", [429, 502, 503, None])
def test_a_discard_by_filter_spares_replays_while_the_backend_is_down(status, engine, start, backend):
    backend.answer = lambda events: status
    add_replays(engine, [(A, 2), (A, 3), (A, 4)])
    relay = start(reconnect_delay=0.01, reconnect_delay_max=0.02)
    wait_until(relay.retries.list)
    assert relay.retries.discard(DeadLetterFilter()) == 0
    (retry,) = relay.retries.list()
    assert retry.last_error.startswith("WebhookError: ")
    wait_until(lambda: relay.retries.discard([retry.id]))
    wait_until(lambda: 3 in sent(backend))
    backend.answer = lambda events: 200
    wait_until(lambda: backend.of(f"orders:{A}") == [3, 4])


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(("status", "to_probes", "discarded"), [(502, 502, 0), (503, 200, 1)])
def test_a_discard_by_filter_spares_a_live_event_only_in_an_outage(status, to_probes, discarded, start, backend):
    backend.answer = lambda events: status if events else to_probes
    relay = start()
    relay.publish_sync(order(A, 2))
    wait_until(relay.retries.list)
    assert relay.retries.store.count_spared(DeadLetterFilter()) == 1 - discarded
    wait_until(lambda: relay.retries.discard(DeadLetterFilter()) == discarded)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_other_channels_continue_while_a_moving_shard_waits_for_a_slow_request(start, backend):
    first = start()
    first.publish_sync(order(A, SLOW))
    wait_until(lambda: backend.requests)
    second = start()
    wait_until(lambda: not runner(first)._shards[1].keeps_lease)
    first.publish_sync(order(A, 2))
    for number in (3, 4, 5):
        first.publish_sync(order(B, number))
        wait_until(lambda number=number: number in backend.of(f"orders:{B}"))
    assert sent(backend) == [SLOW, 3, 4, 5]
    backend.go_on.set()
    wait_until(lambda: runner(second)._shards[1].keeps_lease and backend.of(f"orders:{A}") == [SLOW, 2])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_shard_moves_although_slow_requests_always_overlap(start, backend, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.scheduling.drain._TIMEOUT_SECONDS", 0.02)
    seconds = {A: 0.13, B: 0.17, C: 0.23}

    def answer(events):
        for event in events:
            name = event["channel"].removeprefix("orders:")
            first.publish_sync(order(name, event["data"] + 1))
            time.sleep(seconds[name])
        return 200

    backend.answer = answer
    first = start(consumer_batch=1)
    for name in seconds:
        first.publish_sync(order(name, 0))
    wait_until(lambda: backend.accepted)
    second = start(consumer_batch=1)
    wait_until(lambda: runner(second)._shards[1].keeps_lease)
    before = len(backend.accepted)
    wait_until(lambda: len(backend.accepted) > before + 3)
    backend.answer = lambda events: 200
    for name in seconds:
        numbers = backend.of(f"orders:{name}")
        assert numbers == list(range(len(numbers)))


@pytest.mark.extended
def test_a_live_request_writes_its_checkpoint_only_afterwards(start, backend):
    relay = start()
    statements = []
    listen(relay._process.database.engine, "before_cursor_execute", lambda *call: statements.append(str(call[2:4])))
    relay.publish_sync(order(A, SLOW))
    wait_until(lambda: backend.requests)
    of_channel = [each for each in statements if "checkpoint" in each and f"orders:{A}" in each]
    backend.go_on.set()
    assert len(of_channel) == 1
    assert "INSERT" not in of_channel[0]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_request_is_not_repeated_while_the_database_refuses_its_checkpoint(engine, start, backend):
    relay = start()
    errors = []
    listen(relay._process.database.engine, "handle_error", errors.append)
    table_is_full = f"IF NEW.channel = 'orders:{A}' THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114; END IF"
    execute(engine, f"CREATE TRIGGER refuse BEFORE INSERT ON {TABLES.checkpoint.name} FOR EACH ROW {table_is_full}")
    try:
        relay.publish_sync(order(A, 2))
        wait_until(lambda: len(errors) >= 10)
        assert sent(backend) == [2]
    finally:
        execute(engine, "DROP TRIGGER refuse")
    wait_until(lambda: inbox(engine) == {"applied": 1})
    assert sent(backend) == [2, 2]
