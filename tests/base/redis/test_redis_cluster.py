"""The relay on a Redis Cluster: shards on several nodes, slots that move, primaries that die."""

import asyncio
import contextlib
import itertools
import uuid
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import pytest
import redis
from prometheus_client import CollectorRegistry

from loadtest.harness.cluster import Cluster, start_cluster
from tests.support.consumers import record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.direct import has_closed
from tests.support.streams import statuses
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerUnavailableError, Entry, Event, Stream
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.cluster import Servers, slot_of
from zzol_relay.base.redis.connections.node_clients import NodeClients
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.cli.check import check_servers as check
from zzol_relay.direct.redis.guard import Guards
from zzol_relay.embedded import RedisServer, free_port
from zzol_relay.hub.redis.history import HistoryReader
from zzol_relay.hub.redis.member_table import MemberTable, PresenceLayout
from zzol_relay.metrics import Metrics
from zzol_relay.operations.redis.diagnostics import Inspector

SHARDS = 6
_prefixes = (f"t{n}" for n in itertools.count())


def knows_the_replicas(node: Any) -> bool:
    with redis.Redis.from_url(node.url) as client:
        known: Any = client.cluster("NODES")
    return sum("slave" in each["flags"] for each in known.values()) == 3


# With module scope it would start twice: pytest runs tests with a database apart from the others.
@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Three primaries with a replica each. Every test has its own ``prefix``."""
    with start_cluster(replicas=True) as running:
        for node in running.nodes:
            wait_until(partial(knows_the_replicas, node))
        # Otherwise a node that stalls for a second, at any time of the session, would be replaced by its replica. Not
        # from the start, because the nodes then tell each other less often who they are.
        running.set_node_timeout(120_000)
        yield running


@pytest.fixture
def prefix() -> str:
    return next(_prefixes)


@pytest.fixture
def options(cluster: Cluster, prefix: str) -> dict[str, Any]:
    return {"redis_url": cluster.url, "key_prefix": prefix, "redis_timeout": 10}


def found(cluster: Cluster, prefix: str, stream: str = "room") -> dict[str, list[int]]:
    """The numbers in the stream by channel, in order."""
    by_room: dict[str, list[int]] = {}
    for key in stream_keys(prefix, stream, SHARDS):
        for _, fields in cluster.entries(key):
            by_room.setdefault(fields["subject"].partition(":")[2], []).append(int(fields["data"]))
    return by_room


def tap(room: str, number: int, **fields: Any) -> Event:
    return Event(f"room:{room}", "tap", number, **fields)


ROOMS = [f"r{n}" for n in range(20)]
STREAM = Stream(name="room", shards=SHARDS)


class Heard(dict[str, list[int]]):
    """A listener that keeps the numbers of each room."""

    def __call__(self, stream: str, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.setdefault(entry.key or "", []).append(int(entry.data))

    async def wait(self, count: int) -> None:
        """Wait until there are so many numbers."""
        await until(lambda: sum(map(len, self.values())) == count, 20)


@pytest.mark.extended
def test_the_dashboard_sees_every_node(sqlite_engine, make_relay, cluster, prefix, options):
    relay = make_relay(sqlite_engine, [STREAM], start=False, **options)
    for number, room in enumerate(ROOMS):
        relay.publish_sync(tap(room, number))
    keys = stream_keys(prefix, "room", SHARDS)
    with contextlib.closing(Inspector(relay.settings)) as inspector:
        state = inspector.read_state(keys)
    lengths = [(stream.key, stream.length or 0) for stream in state.streams]
    assert lengths == [(key, len(cluster.entries(key))) for key in keys]
    assert (state.policy, sum(stream.length or 0 for stream in state.streams)) == ("noeviction", len(ROOMS))


@pytest.mark.extended
async def test_direct_events_of_all_nodes_reach_a_subscription(sqlite_engine, make_relay, cluster, prefix, options):
    """Each event comes once, and in order for each room."""
    relay = make_relay(sqlite_engine, [STREAM], start=False, **options)
    heard = Heard()
    async with relay, relay.subscribe("room", heard):
        await asyncio.gather(*(relay.publish(tap(room, 0)) for room in ROOMS))
        for room in ROOMS:
            relay.publish_soon(tap(room, 1))
        once = [tap(room, 2, event_id=uuid.uuid4()) for room in ROOMS]
        first = await asyncio.gather(*(relay.publish(event, once=True) for event in once))
        assert first == await asyncio.gather(*(relay.publish(event, once=True) for event in once))
        for room in ROOMS:
            await asyncio.to_thread(relay.publish_sync, tap(room, 3))
        await heard.wait(80)
    assert heard == {room: [0, 1, 2, 3] for room in ROOMS} == found(cluster, prefix)


@pytest.mark.extended
async def test_the_direct_circuit_is_open_until_every_node_is_back(sqlite_engine, make_relay, cluster, prefix, options):
    """Each shard has its own circuit breaker."""
    relay = make_relay(sqlite_engine, [STREAM], start=False, **options)
    registry = CollectorRegistry()
    Metrics(registry).attach(relay)
    nodes = {cluster.owner(key).port: cluster.owner(key) for key in stream_keys(prefix, "room", SHARDS)}
    first, second, *_ = nodes.values()

    def replicas_needed(node: Any, count: int) -> None:
        with redis.Redis.from_url(node.url) as client:
            client.config_set("min-replicas-to-write", count)

    def is_open() -> bool:
        return bool(registry.get_sample_value("zzol_direct_circuit_open"))

    try:
        async with relay:
            for node in (first, second):
                replicas_needed(node, 9)
            await asyncio.gather(*(relay.publish(tap(room, 0)) for room in ROOMS), return_exceptions=True)
            assert is_open()
            replicas_needed(first, 0)
            await relay.facts.until(has_closed)
            assert is_open()
            replicas_needed(second, 0)
            await until(lambda: not is_open())
    finally:
        for node in (first, second):
            replicas_needed(node, 0)


@pytest.mark.extended
async def test_history_is_read_from_all_nodes(sqlite_engine, make_relay, cluster, options):
    relay = make_relay(sqlite_engine, [STREAM], start=False, **options)
    keys = stream_keys(relay.settings.key_prefix, STREAM.name, SHARDS)
    shards = [HistoryReader(relay.settings, key, lambda entry: entry) for key in keys]
    async with relay:
        for room in ROOMS:
            await relay.publish(tap(room, 1))
        got = [await shard.read(room, "0-0") for shard in shards for room in ROOMS]
        for shard in shards:
            await shard.close()
    assert sum(len(each.items) for each in got) == len(ROOMS)
    assert {each.verdict for each in got} == {"complete"}


@ON_ONE_DATABASE
async def test_moving_slots_lose_repeat_and_reorder_nothing(engine, cluster, prefix, options, make_shop, effects):
    stream = Stream(name="room", shards=SHARDS, groups=True)
    relay = make_shop(stream, worker=True, **options)
    relay.consumer("billing", stream="room")(write)
    heard = Heard()
    async with relay, relay.subscribe("room", heard):
        for turn in range(4):
            await asyncio.to_thread(record, relay, engine, [tap(room, turn) for room in ROOMS])
            for key in stream_keys(prefix, "room", SHARDS)[:2]:
                source = cluster.owner(key)
                to = next(node for node in cluster.nodes[:3] if node is not source)
                await asyncio.to_thread(cluster.move, key, to)
        await asyncio.to_thread(effects.wait_for, 80)
        await heard.wait(80)
        for room in ROOMS:
            await relay_publishes(relay, room)
    expected = {room: [0, 1, 2, 3] for room in ROOMS}
    assert {room: effects.of(room)[:4] for room in ROOMS} == expected
    assert {room: numbers[:4] for room, numbers in heard.items()} == expected
    assert {room: numbers[:4] for room, numbers in found(cluster, prefix).items()} == expected


@pytest.mark.extended
async def test_connections_to_a_node_that_has_no_slots_any_more_are_closed(cluster, options):
    guards = Guards(relaxed_settings(**options), lambda event: None)
    event_id = str(uuid.uuid4())
    old = cluster.owner(f"{options['key_prefix']}:{{guard:email:{event_id}}}")
    with redis.Redis.from_url(old.url) as client:

        def connected() -> set[str]:
            return {each["id"] for each in client.client_list(_type="normal")}

        before = connected()
        async with guards.guard("email", event_id, wait=1) as first:
            assert first
        ours = connected() - before
        assert ours
        cluster.hand_over(old)
        try:
            # The first to ask learns that the node has handed over.
            with contextlib.suppress(BrokerUnavailableError):
                async with guards.guard("email", event_id, wait=1):
                    pass
            async with guards.guard("email", event_id, wait=1) as first:
                assert not first
            await asyncio.to_thread(wait_until, lambda: not ours & connected())
        finally:
            await guards.close()


async def relay_publishes(relay: Any, room: str) -> None:
    """Publish an event, again if it is refused because its slot has just moved."""
    event = tap(room, 9, event_id=uuid.uuid4())
    for _ in range(100):
        try:
            await relay.publish(event, once=True)
            return
        except Exception:
            await asyncio.sleep(0.05)
    raise AssertionError(f"{room} cannot be published to")


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.timeout(180)
async def test_a_primary_dies_and_its_replica_takes_over(engine, make_relay, prefix):
    """Events that are recorded meanwhile wait in the outbox."""
    heard = Heard()
    with start_cluster(replicas=True) as cluster:
        relay = make_relay(engine, [STREAM], start=False, redis_url=cluster.url, key_prefix=prefix)
        async with relay, relay.subscribe("room", heard):
            await asyncio.to_thread(record, relay, engine, [tap(room, 0) for room in ROOMS])
            victim = cluster.owner(stream_keys(prefix, "room", SHARDS)[0])
            with redis.Redis.from_url(victim.url) as client:
                # What an asynchronous replica lacks is lost with its primary: another test's matter.
                assert client.wait(1, 5000) == 1
            victim.kill()
            for turn in (1, 2):
                await asyncio.to_thread(record, relay, engine, [tap(room, turn) for room in ROOMS])
            await asyncio.to_thread(wait_until, lambda: statuses(engine) == {"PUBLISHED": 60}, 30)
            await heard.wait(60)
            for room in ROOMS:
                await relay_publishes(relay, room)
        assert {room: numbers[:3] for room, numbers in heard.items()} == {room: [0, 1, 2] for room in ROOMS}
        assert found(cluster, prefix) == {room: [0, 1, 2, 9] for room in ROOMS}


def cluster_url(*nodes: RedisServer, login: str = "") -> str:
    return f"cluster://{login}" + ",".join(f"127.0.0.1:{node.port}" for node in nodes)


def count_up(servers: Servers, key: str) -> int | None:
    """Like a caller that does nothing about an error."""
    with contextlib.suppress(redis.RedisError):
        return servers.of(key).incr(key)
    return None


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.timeout(180)
async def test_the_first_node_is_cut_off_and_the_others_fail_over(engine, prefix, make_shop, effects):
    """The node goes on answering, with the map from before."""
    heard = Heard()
    with start_cluster(replicas=True, partitionable=True) as cluster, contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            wait_until(partial(knows_the_replicas, node))
            with redis.Redis.from_url(node.url) as client:
                client.execute_command("ACL", "SETUSER", "few", "on", ">word", "~*", "+incrby", "+cluster|slots")
        cluster.set_node_timeout(120_000)
        shard = stream_keys(prefix, "room", SHARDS)[0]
        key = f"{shard}:count"
        victim = cluster.owner(shard)
        url = cluster_url(victim, *(node for node in cluster.nodes if node is not victim))

        def closing(each: Any) -> Any:
            return stack.enter_context(contextlib.closing(each))

        urls = (url, cluster_url(victim), cluster_url(victim, login="few:word@"))
        of_threads = [closing(Servers(each, timeout=10)) for each in urls]
        of_one_key = closing(AsyncClient(url, timeout=10, key=key))
        of_nodes = closing(NodeClients(relaxed_settings(redis_url=url)))
        of_asyncio = (of_one_key.run, partial(of_nodes.run_at, key))

        relay = make_shop(
            Stream(name="room", shards=SHARDS, groups=True), worker=True, redis_url=url, key_prefix=prefix
        )
        relay.consumer("billing", stream="room")(write)
        async with relay, relay.subscribe("room", heard):
            await asyncio.to_thread(record, relay, engine, [tap(room, 0) for room in ROOMS])
            await asyncio.to_thread(effects.wait_for, 20)
            for room in ROOMS:
                await relay_publishes(relay, room)
            await asyncio.to_thread(effects.wait_for, 40)
            assert [count_up(each, key) for each in of_threads] == [1, 2, 3]
            assert [await run(("INCR", key)) for run in of_asyncio] == [[4], [5]]

            await asyncio.to_thread(cluster.cut_off, victim)

            # Each client fails once. One that is new does not fail, even if its URL names only that node.
            assert [count_up(each, key) for each in of_threads] == [None] * 3
            assert [count_up(each, key) for each in of_threads] == [6, 7, 8]
            for number, run in enumerate(of_asyncio, 9):
                with pytest.raises(BrokerError, match="CLUSTERDOWN"):
                    await run(("INCR", key))
                assert await run(("INCR", key)) == [number]
            assert count_up(closing(Servers(cluster_url(victim), timeout=10)), key) == 11

            await asyncio.to_thread(record, relay, engine, [tap(room, 1) for room in ROOMS])
            await asyncio.to_thread(effects.wait_for, 60)
            for room in ROOMS:
                await relay_publishes(relay, room)
            await asyncio.to_thread(effects.wait_for, 80)
            await heard.wait(80)
    assert heard == {room: [0, 9, 1, 9] for room in ROOMS} == {room: effects.of(room) for room in ROOMS}


@pytest.mark.extended
def test_a_first_node_that_has_left_the_cluster_is_passed_over(cluster, prefix):
    alone = RedisServer(config={"cluster-enabled": "yes", "cluster-port": str(free_port())})
    with alone, contextlib.closing(Servers(cluster_url(alone, *cluster.nodes), timeout=10)) as servers:
        assert count_up(servers, f"{prefix}:count") == 1


@pytest.mark.extended
@ON_ONE_DATABASE
def test_check_reports_the_worst_node(database_url, cluster, options):
    settings = relaxed_settings(database_url=database_url, **options)
    findings = {finding.name: finding for finding in check(settings)}
    assert findings["redis commands"].verdict == findings["publish script"].verdict == "ok", findings
    assert findings["redis role"].verdict == "ok"
    node = cluster.nodes[1]
    with redis.Redis.from_url(node.url) as client:
        client.config_set("maxmemory-policy", "allkeys-lru")
        findings = {finding.name: finding for finding in check(settings)}
        client.config_set("maxmemory-policy", "noeviction")
    told = [finding for finding in findings.values() if finding.verdict == "fail" and str(node.port) in finding.found]
    assert [finding.found for finding in told] == [f"127.0.0.1:{node.port}: allkeys-lru"]


@pytest.mark.extended
def test_a_channel_is_unlisted_if_its_last_member_leaves_while_the_slot_moves(cluster, prefix):
    layout = PresenceLayout("room", 1)
    table = MemberTable(layout.table(prefix, "room:A"), "hub", layout, announces=False)
    slot = slot_of(table.key)
    other = next(node for node in cluster.nodes[:3] if node is not cluster.owner(table.key))
    with redis.Redis.from_url(other.url) as target, redis.Redis.from_url(cluster.owner(table.key).url) as client:
        table.put(("c1", "room:A"), ClientInfo(user="ann", client="c1"), announce=False)
        client.execute_command(*table.write(10)[0])
        assert client.zrange(f"{table.key}:channels", 0, -1) == [b"room:A"]
        table.put(("c1", "room:A"), None, announce=False)
        client.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", target.execute_command("CLUSTER", "MYID"))
        try:
            # The script ends at the first key that doesn't exist.
            with contextlib.suppress(redis.ResponseError):
                client.execute_command(*table.write(10)[0])
        finally:
            client.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
        stored: Any = client.execute_command(*table.own_members())
        table.queue_resync(list(itertools.chain(*stored.items())))
        client.execute_command(*table.write(10)[0])
        assert client.zrange(f"{table.key}:channels", 0, -1) == []
