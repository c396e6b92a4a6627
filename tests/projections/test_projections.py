"""Projections: the same states in every process, snapshots, timers, and waiting for your own event."""

import asyncio
import contextlib
import dataclasses
import json
from typing import Any

import pytest
import redis

from loadtest.harness.cluster import start_cluster
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, ConfigurationError, InvalidEventError, Stream, stream_keys
from zzol_relay.projections import Timer, projection, shard, timers
from zzol_relay.telemetry import ListenerFailed, LoopFailed

(KEY,) = stream_keys("zzol", "room", 1)
SNAPSHOT = f"{KEY}:projection:logs:1"


@dataclasses.dataclass(frozen=True)
class Log:
    """The types of all entries, so that any loss, duplicate or inversion shows."""

    types: tuple[str, ...] = ()
    alarm: int = 0


def apply(log, entry):
    log = log or Log()
    if entry.type == "delete":
        return None, None
    alarm = entry.milliseconds + entry.json() if entry.type == "set" else log.alarm
    if entry.type == "ring" and entry.milliseconds >= alarm:
        alarm = 0
    return Log((*log.types, entry.type), alarm), len(log.types) + 1


def types(logs, key="A"):
    return logs.get(key, Log()).types


@pytest.fixture
async def process(sqlite_engine, make_relay, redis_server, monkeypatch):
    """``await process()`` starts a relay and returns its projection, which has the ``relay`` as an attribute."""
    monkeypatch.setattr(shard, "_ROUND_SECONDS", 0.05)
    monkeypatch.setattr(shard, "_LINGER_SECONDS", 0.5)
    monkeypatch.setattr(timers, "_NON_OWNER_DELAY_MS", 0)
    async with contextlib.AsyncExitStack() as exits:

        async def start(url=redis_server.url, shards=1, state=Log, **options) -> Any:
            streams = [Stream(name="room", shards=shards)]
            relay = make_relay(sqlite_engine, streams, start=False, worker=False, redis_url=url)
            await exits.enter_async_context(relay)
            logs = relay.projection(
                "logs", stream="room", state=state, apply=apply,
                timers=lambda log: [Timer(log.alarm, "ring")] if log.alarm else [], **options,
            )  # fmt: skip
            logs.relay = relay
            return await logs.start()

        yield start


@pytest.mark.extended
async def test_processes_agree_whenever_they_start(process):
    seen: list[Any] = []
    one = await process(shards=2, on_change=seen.append)
    others = [asyncio.create_task(process(shards=2)) for _ in range(3)]
    rounds = 0
    while rounds < 100 or not all(other.done() for other in others):
        changes = await asyncio.gather(*(one.publish(f"room:{key}", f"e{rounds}") for key in "ABCDEF"))
        rounds += 1
        assert {change.outcome for change in changes} == {rounds}
    await one.publish("room:F", "delete")
    assert one == dict.fromkeys("ABCDE", Log(tuple(f"e{number}" for number in range(rounds))))
    assert len(seen) == 6 * rounds + 1
    await until(lambda: all(other.result() == one for other in others))
    assert await process(shards=2, version=2) == one


async def test_a_snapshot_has_the_states_of_one_moment(process, monkeypatch, redis_client):
    """It is encoded in parts, and entries are applied between them."""
    monkeypatch.setattr(shard, "_STATES_PER_ITERATION", 1)
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one = await process()
    await asyncio.gather(*(one.publish(f"room:{key}", "a") for key in range(200)))
    snapshots: dict[str, int] = {}
    while len(snapshots) < 4:
        await asyncio.gather(*(one.publish(f"room:{key}", "a") for key in range(100, 200)))
        fields = redis_client.hgetall(SNAPSHOT)
        if header := fields.get("snapshot"):
            snapshots[json.loads(header)["position"]] = str(fields).count('"a"')
    assert snapshots == {position: len(redis_client.xrange(KEY, "-", position)) for position in snapshots}


def saved(redis_client):
    """The types in each state of the snapshot, as one string."""
    fields = redis_client.hscan_iter(SNAPSHOT, "state:*")
    return {name.removeprefix("state:"): "".join(json.loads(state)["types"]) for name, state in fields}


@pytest.mark.extended
async def test_only_changed_states_are_saved(process, monkeypatch, redis_client):
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one = await process()
    for key in ("quiet", "owner", "gone"):
        await one.publish(f"room:{key}", "a")
    await until(lambda: len(saved(redis_client)) == 3)
    redis_client.hset(SNAPSHOT, "state:quiet", '{"types": ["not written again"]}')
    await one.publish("room:owner", "b")
    await one.publish("room:gone", "delete")
    await until(lambda: saved(redis_client) == {"quiet": "not written again", "owner": "ab"})


@pytest.mark.extended
async def test_a_process_that_takes_over_replaces_the_whole_snapshot(process, redis_client, monkeypatch):
    """The other process may have missed entries without knowing it yet."""
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 100.0)
    first = await process()
    for key in "ABC":
        await first.publish(f"room:{key}", "a")
    await first.stop()
    one, two = await process(), await process()
    await one.publish("room:B", "b")
    await one.stop()
    redis_client.hset(SNAPSHOT, "state:C", '{"types": ["wrong"]}')
    await two.publish("room:A", "delete")
    await two.stop()
    assert saved(redis_client) == {"B": "ab", "C": "a"}


@pytest.mark.extended
async def test_a_snapshot_that_went_back_is_replaced_as_a_whole(process, monkeypatch, redis_client):
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one = await process()
    await one.publish("room:A", "a")
    await until(lambda: saved(redis_client))
    older = redis_client.hgetall(SNAPSHOT)
    await one.publish("room:B", "b")
    await one.publish("room:A", "delete")
    await until(lambda: saved(redis_client) == {"B": "b"})
    redis_client.pipeline().delete(SNAPSHOT).hset(SNAPSHOT, mapping=older).execute()
    await until(lambda: saved(redis_client) == {"B": "b"})


@pytest.mark.extended
async def test_a_refused_snapshot_changes_nothing_and_is_made_up_for(process, own_redis, monkeypatch, facts):
    monkeypatch.setattr(projection, "_SNAPSHOT_INTERVAL_SECONDS", 0.0)
    one = await process(own_redis.url)
    with redis.Redis.from_url(own_redis.url, decode_responses=True) as client:
        await one.publish("room:A", "a")
        await until(lambda: saved(client))
        client.execute_command("ACL", "SETUSER", "default", "-hdel")
        await one.publish("room:B", "b")
        await until(lambda: facts.of(LoopFailed))
        assert saved(client) == {"A": "a"}
        client.execute_command("ACL", "SETUSER", "default", "+hdel")
        await until(lambda: saved(client) == {"A": "a", "B": "b"})


@pytest.mark.extended
async def test_a_snapshot_outlives_the_entries(process, redis_client, facts):
    one = await process()
    await one.publish("room:A", "a")
    await one.stop()
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    assert types(await process()) == ("a",)
    assert not facts.of(LoopFailed)
    with pytest.raises(ConfigurationError, match="raise its version"):
        await process(state=int)


@pytest.mark.extended
async def test_entries_that_no_process_read_are_reported(process, redis_client, facts, monkeypatch):
    monkeypatch.setattr(shard, "_GAP_WAIT_SECONDS", 0.05)
    one = await process()
    await one.publish("room:A", "a")
    await one.stop()
    for type_ in "bc":
        await one.relay.publish("room:A", type_)
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    assert types(await process()) == ("a", "c")
    assert "trimmed" in facts.of(LoopFailed)[0].error


@pytest.mark.extended
async def test_a_process_that_missed_entries_loads_a_snapshot(process, redis_client, redis_proxy, proxied_url):
    one, two = await process(), await process(proxied_url)
    await two.publish("room:A", "a")
    redis_proxy.refuse()
    redis_proxy.cut()
    await until(lambda: not two.available)
    for type_ in "bc":
        await one.publish("room:A", type_)
    await one.stop()
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    redis_proxy.heal()
    await until(lambda: types(two) == ("a", "b", "c"))


@pytest.mark.extended
@pytest.mark.parametrize("used", [True, False])
async def test_after_a_loss_the_process_that_knows_most_wins(used, process, redis_client, redis_proxy, proxied_url):
    """Even if a process that knows nothing has saved its snapshot first."""
    one = await process(proxied_url, in_use=None if used else lambda key: False)
    await one.relay.publish("room:A", "a")
    await until(lambda: types(one))
    redis_proxy.refuse()
    redis_proxy.cut()
    await until(lambda: not one.available)
    assert types(one) == ("a",)
    redis_client.flushall()
    two = await process()
    await two.publish("room:A", "b")
    await until(lambda: redis_client.hget(SNAPSHOT, "snapshot"))
    redis_proxy.heal()
    await until(lambda: types(two) == ("a", "b") and (one == two if used else not one))


@pytest.mark.extended
async def test_a_timer_fires_once_and_can_be_moved(process):
    processes = [await process() for _ in range(3)]
    keys = [f"r{number}" for number in range(20)]
    for key in keys:
        await processes[0].publish(f"room:{key}", "set", 600_000)
        await processes[0].publish(f"room:{key}", "set", 100)
    for logs in processes:
        for key in keys:
            await logs.load(key, until=lambda log: "ring" in log.types, timeout=15)
        await logs.publish("room:A", "last")
    assert {types(processes[-1], key) for key in keys} == {("set", "set", "ring")}


@pytest.mark.extended
async def test_a_distant_timer_has_no_task_until_it_is_due(process, monkeypatch):
    monkeypatch.setattr(timers, "_MAX_SLEEP_MS", 20)
    one = await process()
    await one.publish("room:B", "set", 600_000)
    await one.publish("room:A", "set", 200)
    await until(lambda: not one["A"].alarm)
    await until(lambda: "zzol-relay-timer" not in {task.get_name() for task in asyncio.all_tasks()})


@pytest.mark.extended
async def test_a_timer_that_came_too_early_comes_again(process, monkeypatch):
    now = timers.Clock.now
    monkeypatch.setattr(timers.Clock, "now", lambda clock: now(clock) + 5_000)
    one = await process()
    await one.publish("room:A", "set", 400)
    await until(lambda: not one["A"].alarm)


@pytest.mark.extended
async def test_shards_are_held_where_they_are_used_and_always_somewhere(process, redis_proxy, proxied_url, monkeypatch):
    monkeypatch.setattr(shard, "_LEASE_SECONDS", 1.0)
    idle = await process(shards=2, in_use=lambda key: False)
    busy = await process(proxied_url, shards=2, in_use=lambda key: key == "A")
    await idle.relay.publish("room:A", "a")
    assert (await busy.load("A", until=bool, timeout=15)).types == ("a",)
    await until(lambda: "A" not in idle and len(idle.relay.subscriptions()) <= 1)
    # Nobody asks for A any more when its process is gone.
    await busy.publish("room:A", "set", 300)
    redis_proxy.refuse()
    redis_proxy.cut()
    await until(lambda: types(idle) == ("a", "set", "ring"))


@pytest.mark.extended
@pytest.mark.parametrize("call", ["load", "publish"])
async def test_a_shard_is_held_while_a_call_waits_for_it(call, process, monkeypatch):
    owner = await process()
    idle = await process(in_use=lambda key: False)
    may_publish = asyncio.Event()

    async def publish_late(event):
        await may_publish.wait()
        return await idle.relay.publish(event)

    monkeypatch.setattr(idle, "_publish", publish_late)
    waiting = asyncio.create_task(
        idle.load("A", until=bool, timeout=30) if call == "load" else idle.publish("room:A", "a", timeout=30)
    )
    await until(lambda: idle.position("A"))
    monkeypatch.setattr(shard, "_LINGER_SECONDS", 0.0)
    for _ in range(3):
        await idle._shard("A").next_round()
    assert idle.position("A")
    may_publish.set()
    await owner.publish("room:A", "a")
    assert await waiting
    await until(lambda: not idle.position("A"))


@pytest.mark.extended
async def test_a_projection_starts_without_redis(process, own_redis):
    own_redis.kill()
    one = await process(own_redis.url)
    assert not one.available
    with pytest.raises(BrokerUnavailableError, match="not loaded"):
        await one.publish("room:A", "a", timeout=0.05)
    await asyncio.to_thread(own_redis.start)
    assert (await one.publish("room:A", "b", timeout=15)).state == Log(("b",))


@pytest.mark.extended
async def test_mistakes_stop_nothing_else(process, facts):
    one = await process()
    assert (await one.publish("room:A", "set", "no number")).outcome is None
    assert (await one.publish("room:A", "a")).state == Log(("a",))
    assert one.errors == len(facts.of(ListenerFailed)) == 1
    with pytest.raises(InvalidEventError, match="room:KEY"):
        await one.publish("room", "a")


@pytest.mark.extended
async def test_recent_changes_are_known_by_their_entry(process):
    one = await process()
    entries: list[Any] = []
    async with one.relay.subscribe("room", lambda _, new: entries.extend(new)):
        first = await one.publish("room:A", "a")
        await one.publish("room:A", "delete")
    assert [one.change(entry) for entry in entries] == [first, None]
    await one.stop()
    with pytest.raises(LookupError):
        (await process()).change(entries[0])


@pytest.mark.extended
async def test_through_a_failover_of_sentinel(process, sentinel_servers):
    primary, _, sentinel = sentinel_servers
    url = f"sentinel://127.0.0.1:{sentinel.port}/main/0"
    one = await process(url)

    def failover_begins():
        with redis.Redis(port=sentinel.port) as client, contextlib.suppress(redis.ResponseError):
            return client.execute_command("SENTINEL", "FAILOVER", "main")

    await until(failover_begins, 30)
    await one.publish("room:A", "set", 500)
    primary.kill()
    two = await process(url)
    await until(lambda: types(one) == types(two) == ("set", "ring"), 30)


@pytest.mark.extended
async def test_in_a_cluster_that_moves_a_shard(process):
    with start_cluster(down_after_ms=120_000) as cluster:
        one = await process(cluster.url, shards=3)
        for key in "ABCDEF":
            await one.publish(f"room:{key}", "set", 300)
        cluster.move(KEY, next(node for node in cluster.nodes if node is not cluster.owner(KEY)))
        two = await process(cluster.url, shards=3)
        await until(lambda: one == two == dict.fromkeys("ABCDEF", Log(("set", "ring"))))
