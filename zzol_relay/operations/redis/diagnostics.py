"""Inspects streams, consumer groups and the Redis server for the dashboard and ``zzol-relay check``.

Nothing here modifies the streams.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, cast

import redis
from redis.exceptions import NoPermissionError, RedisError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code, is_outage
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.formats import FORMAT_ERROR_CODE, UnknownFormatError, check_format, format_command
from zzol_relay.base.redis.info import STREAM_STATE, GroupLag, group_lag
from zzol_relay.base.redis.keys import ShardKeys, is_prerelease_shard, stream_key
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.base.requirements.privileges import NEEDS, Role
from zzol_relay.base.requirements.server_requirements import RedisFacts
from zzol_relay.outbox.redis.publish_script import PUBLISH, PUBLISH_SHA

_SCAN_TIMEOUT_FACTOR = 2.0
"""The time limit for a SCAN of all keys, as a multiple of ``redis_timeout``."""
_SHARDS_PER_PIPELINE = 128
"""Keeps each pipeline small enough to be sent within ``redis_timeout``."""
_LAST_READ = read_script(__package__, "last_read.lua")


@dataclasses.dataclass(frozen=True, slots=True)
class ShardInfo:
    """The state of one shard.

    ``length`` is None if the Redis stream doesn't exist or wasn't read. If set, ``fault`` explains why the shard can't
    accept entries, and ``unknown_format`` explains why this release can't read it.
    """

    key: str
    length: int | None
    last_id: str
    groups: tuple[GroupLag, ...]
    fault: str = ""
    unknown_format: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Deleted:
    """The entries that were deleted from the shard ``key`` before a consumer had finished them, and are lost."""

    consumer: str
    key: str
    count: int


@dataclasses.dataclass(frozen=True, slots=True)
class RedisState:
    """The state of the Redis server and its shards.

    On a cluster, the memory figures come from the node closest to its memory limit, and the connection figures from
    the node closest to its connection limit.

    Attributes:
        version: The server version, or an empty string if we lack permission to run INFO.
        memory: The memory in use, in bytes.
        limit: The memory limit in bytes, or 0 if there is none.
        policy: The eviction policy (``maxmemory-policy``).
        clients: The number of connections.
        max_clients: The connection limit, or 0 if it is unknown.
    """

    version: str
    memory: int
    limit: int
    policy: str
    streams: tuple[ShardInfo, ...]
    clients: int = 0
    max_clients: int = 0
    deleted: tuple[Deleted, ...] = ()

    def shards_of(self, group: str) -> dict[str, GroupLag]:
        """Return the consumer group's lag on each shard where it exists, keyed by shard key."""
        return {shard.key: each for shard in self.streams for each in shard.groups if each.name == group}


class Inspector:
    """Reads the state of Redis for the dashboard."""

    def __init__(self, settings: Settings) -> None:
        self.servers = Servers(settings.redis_url, timeout=settings.redis_timeout)

    def read_state(self, keys: Sequence[str], *, groups: bool = True) -> RedisState:
        """Read the state of Redis and the given shards. Raises ``BrokerUnavailableError``.

        If ``groups`` is False, check the shards only for faults and unknown formats.
        """
        try:
            infos = [_info(client) for client in self.servers.all()]
            streams: dict[str, ShardInfo] = {}
            deleted: list[Deleted] = []
            for client, indexes in self._batches(keys):
                pipeline = client.pipeline(transaction=False)
                for index in indexes:
                    pipeline.type(keys[index])
                    pipeline.type(ShardKeys(keys[index]).shard)
                    if groups:
                        pipeline.eval(STREAM_STATE, 1, keys[index])
                replies = iter(pipeline.execute())
                own = [keys[index] for index in indexes]
                for key, reply in zip(own, exchange(client, map(format_command, own)), strict=True):
                    fault = _fault(key, next(replies), next(replies))
                    unknown = ""
                    if error_code(reply) == FORMAT_ERROR_CODE:
                        unknown = str(reply).removeprefix(f"{FORMAT_ERROR_CODE} ")
                    stream = _stream(key, next(replies) if groups else ())
                    streams[key] = dataclasses.replace(stream, fault=fault, unknown_format=unknown)
                deleted += _deleted(client, [streams[key] for key in own])
        except RedisError as error:
            self.servers.refresh()
            raise BrokerUnavailableError(describe(error)) from error
        fullest = max(infos, key=lambda info: info.get("used_memory", 0) / (info.get("maxmemory", 0) or float("inf")))
        busiest = max(infos, key=lambda info: _clients(info) / (info.get("maxclients", 0) or float("inf")))
        policies = {str(info.get("maxmemory_policy", "")) for info in infos}
        return RedisState(
            version=_version(fullest),
            memory=int(fullest.get("used_memory", 0)),
            limit=int(fullest.get("maxmemory", 0)),
            # If any cluster node has an unsafe eviction policy, report that policy.
            policy=min(policies, key=lambda policy: policy == "noeviction"),
            streams=tuple(streams[key] for key in keys),
            clients=_clients(busiest),
            max_clients=int(busiest.get("maxclients", 0)),
            deleted=tuple(deleted),
        )

    def since_last_read(self, group: str, keys: Sequence[str]) -> float:
        """Return the seconds since the group last read any of these shards, or infinity if Redis knows of no read.

        Raises ``BrokerUnavailableError``.
        """
        ages_ms: list[int] = []
        try:
            for client, indexes in self._batches(keys):
                pipeline = client.pipeline(transaction=False)
                for index in indexes:
                    pipeline.eval(_LAST_READ, 2, keys[index], f"{keys[index]}:group:{group}:turn", group)
                ages_ms += pipeline.execute()
        except RedisError as error:
            self.servers.refresh()
            raise BrokerUnavailableError(describe(error)) from error
        return min((age / 1000 for age in ages_ms if age >= 0), default=float("inf"))

    def close(self) -> None:
        """Close the connections."""
        self.servers.close()

    def _batches(self, keys: Sequence[str]) -> Iterator[tuple[redis.Redis, Sequence[int]]]:
        for client, indexes in self.servers.split(keys):
            for start in range(0, len(indexes), _SHARDS_PER_PIPELINE):
                yield client, indexes[start : start + _SHARDS_PER_PIPELINE]


def read_redis(settings: Settings, role: Role = "app", consumed: Collection[str] | None = ()) -> dict[str, RedisFacts]:
    """Collect the facts that ``zzol-relay check`` evaluates, keyed by node address ('' if Redis isn't a cluster).

    Permissions are tested by trying the commands that a process in ``role`` needs. ``consumed`` lists the streams that
    have consumers, or is None if they are unknown. Redis errors are reported in the result instead of being raised.
    """
    servers = Servers(settings.redis_url, timeout=settings.redis_timeout)
    found: dict[str, RedisFacts] = {}
    try:
        for client in servers.all():
            at = client.connection_pool.connection_kwargs
            node = "" if servers.single is not None else f"{at['host']}:{at['port']}"
            try:
                found[node] = _facts(servers, client, settings.key_prefix, NEEDS[role].commands, consumed)
            except RedisError as error:
                found[node] = RedisFacts(error=describe(error))
    except RedisError as error:
        return {"": RedisFacts(error=describe(error))}
    finally:
        servers.close()
    return found


@dataclasses.dataclass(frozen=True, slots=True)
class Search:
    """The results of a keyspace scan. If the scan was incomplete, ``incomplete_reason`` gives the reason."""

    found: list[str]
    incomplete_reason: str


def unknown_formats(settings: Settings) -> Search:
    """Scan for shards and projection snapshots whose format this release can't read, and describe each one."""

    def why_unknown(client: redis.Redis, name: str) -> str | None:
        if name.partition("}")[2].startswith((":shard", ":projection:")):
            try:
                check_format(cast("str | None", client.hget(name, "format")), key=name)
            except UnknownFormatError as error:
                return str(error)
        return None

    return _search(settings, "{*", "hash", why_unknown)


def early_shards(settings: Settings) -> Search:
    """Find the keys of unconverted shards from before release 0.1 (commit 676a3a6)."""
    return _search(settings, "{*}", "stream", lambda client, name: name if is_prerelease_shard(name) else None)


def _search(
    settings: Settings, pattern: str, kind: str, inspect_key: Callable[[redis.Redis, str], str | None]
) -> Search:
    """Collect the result of ``inspect_key`` for each matching key, allowing twice ``redis_timeout`` per server."""
    found: set[str] = set()
    incomplete_reason = ""
    seconds = _SCAN_TIMEOUT_FACTOR * settings.redis_timeout
    servers = Servers(settings.redis_url, timeout=settings.redis_timeout)
    try:
        for client in servers.all():
            cursor = None
            until = time.monotonic() + seconds
            while cursor != 0 and time.monotonic() < until:
                reply = client.scan(cursor or 0, f"{settings.key_prefix}:{pattern}", 5000, kind)
                cursor, names = cast("tuple[int, list[str]]", reply)
                found.update(filter(None, (inspect_key(client, name) for name in names)))
            if cursor != 0:
                incomplete_reason = f"the key scan didn't finish within {seconds:g} s"
    except RedisError as error:
        incomplete_reason = f"the key scan failed: {describe(error)}"
    finally:
        servers.close()
    return Search(sorted(found), incomplete_reason)


def read_entries(settings: Settings, ranges: Iterable[tuple[str, str, str]]) -> list[Entry]:
    """Read the entries in each (stream key, first ID, last ID) range. Raises ``BrokerUnavailableError``."""
    found: list[Entry] = []
    servers = Servers(settings.redis_url, timeout=settings.redis_timeout)
    try:
        for key, first, last in ranges:
            # Programs in other languages may write bytes that are not UTF-8.
            reply: Any = servers.of(key).execute_command("XRANGE", key, first, last, NEVER_DECODE=True)
            for id_, fields in reply:
                raw = fields
                if isinstance(fields, dict):
                    raw = [part for pair in fields.items() for part in pair]
                found.append(Entry(id_.decode(), raw or ()))
    except RedisError as error:
        raise BrokerUnavailableError(f"the streams cannot be read: {describe(error)}") from error
    finally:
        servers.close()
    return found


def _info(client: redis.Redis) -> dict[str, Any]:
    try:
        info: dict[str, Any] = client.info()
    except NoPermissionError:
        # The dashboard can still show the streams without INFO.
        return {}
    return info


def _clients(info: dict[str, Any]) -> int:
    """Return the number of connections that count toward ``maxclients``."""
    return sum(int(info.get(name, 0)) for name in ("connected_clients", "connected_slaves", "cluster_connections"))


def _version(info: dict[str, Any]) -> str:
    return str(info.get("valkey_version") or info.get("redis_version") or "")


def _fault(key: str, stream_type: str, hash_type: str) -> str:
    for name, found, wanted in ((key, stream_type, "stream"), (ShardKeys(key).shard, hash_type, "hash")):
        if found not in (wanted, "none"):
            return f"{name} holds a {found}, not a {wanted}"
    return ""


def _stream(key: str, reply: Any) -> ShardInfo:
    if not reply:
        return ShardInfo(key, None, "", ())
    length, last_id, groups = reply
    return ShardInfo(key, int(length), last_id, tuple(group_lag(*group) for group in groups))


def _deleted(client: redis.Redis, shards: Sequence[ShardInfo]) -> Iterator[Deleted]:
    """Read each group's record of deleted entries. ``note_deleted.lua`` writes these sorted sets."""
    groups = [(shard.key, group.name) for shard in shards for group in shard.groups]
    pipeline = client.pipeline(transaction=False)
    for key, name in groups:
        pipeline.zrange(ShardKeys(key).deleted(name), 0, -1)
    for (key, name), records in zip(groups, pipeline.execute(raise_on_error=False), strict=True):
        if isinstance(records, list) and records:
            yield Deleted(name, key, count=sum(int(each.partition(" ")[2] or 1) for each in records))


def _facts(
    servers: Servers, client: redis.Redis, prefix: str, needed: Collection[str], consumed: Collection[str] | None
) -> RedisFacts:
    info: dict[str, Any] = client.info()
    # A cluster node accepts only keys in its own hash slots, so find a test key that maps to this node.
    candidates = (stream_key(prefix, "zzol-check", shard) for shard in range(10_000))
    key = next((key for key in candidates if servers.of(key) is client), "")
    denied, refused = _try_commands(client, key, needed)
    by_time = None
    if consumed is not None:
        # Ignore errors here, since the permission check reports their cause.
        with contextlib.suppress(RedisError):
            by_time = tuple(_trimmed_by_time(servers, client, prefix, consumed))
    return RedisFacts(
        version=_version(info),
        valkey="valkey_version" in info,
        role=str(info.get("role", "")),
        policy=str(info.get("maxmemory_policy", "")),
        aof=bool(info.get("aof_enabled")),
        rdb=_saves_dumps(client),
        persistence_failure=_persistence_failure(info),
        clock_ahead=_clock_ahead(client),
        denied=denied,
        refused=refused,
        scripts="" if refused else _try_script(client, key),
        by_time=by_time,
    )


def _trimmed_by_time(servers: Servers, client: redis.Redis, prefix: str, streams: Collection[str]) -> Iterator[str]:
    """Yield this server's shards of ``streams`` that trim entries by age, even if consumers haven't read them."""
    for stream in streams:
        for shard in itertools.count():
            key = stream_key(prefix, stream, shard)
            holder = servers.of(key)
            epoch, retention = cast("list[str | None]", holder.hmget(ShardKeys(key).shard, "epoch", "retention_ms"))
            if epoch is None:
                break
            if holder is client and retention not in (None, "0"):
                yield key


def _saves_dumps(client: redis.Redis) -> bool | None:
    try:
        config: Any = client.config_get("save")
    except RedisError:
        # Hosted servers often forbid CONFIG.
        return None
    return bool(config.get("save")) if config else None


def _persistence_failure(info: dict[str, Any]) -> str:
    failures = {
        "rdb_last_bgsave_status": "the last RDB snapshot failed",
        "aof_last_write_status": "the last AOF write failed",
    }
    return "; ".join(text for name, text in failures.items() if info.get(name, "ok") != "ok")


def _clock_ahead(client: redis.Redis) -> float:
    """Return how many seconds the server's clock is ahead of ours. For accuracy, use the fastest of three requests."""
    measured: list[tuple[float, float]] = []
    for _ in range(3):
        sent_at = time.time()
        server: Any = client.time()
        received_at = time.time()
        measured.append((received_at - sent_at, server[0] + server[1] / 1e6 - (sent_at + received_at) / 2))
    return min(measured)[1]


def _try_commands(client: redis.Redis, check_key: str, needed: Collection[str]) -> tuple[tuple[str, ...], str]:
    """Return the required commands that Redis denies, and the reason it is refusing writes ('' if it isn't).

    Each command runs against a string key that expires within a second. Redis checks permissions before types, so a
    WRONGTYPE error proves that a command is allowed without changing any data.
    """
    key = ShardKeys(check_key).test_write
    tries: dict[str, tuple[str, ...]] = {
        "set": ("SET", key, "1", "PX", "1000"), "get": ("GET", key), "hset": ("HSET", key, "f", "1"),
        "hsetnx": ("HSETNX", key, "f", "1"), "hget": ("HGET", key, "f"), "hmget": ("HMGET", key, "f"),
        "type": ("TYPE", key), "xadd": ("XADD", key, "*", "f", "1"), "xtrim": ("XTRIM", key, "MINID", "0"),
        "xrange": ("XRANGE", key, "-", "+"), "xrevrange": ("XREVRANGE", key, "+", "-"),
        "xread": ("XREAD", "STREAMS", key, "0"), "xinfo|stream": ("XINFO", "STREAM", key), "ping": ("PING",),
        "pexpire": ("PEXPIRE", key, "1000"),
    }  # fmt: skip
    denied = []
    refused = ""
    for name, command in tries.items():
        if name not in needed:
            continue
        try:
            client.execute_command(*command)
        except RedisError as error:
            message = describe(error)
            if "no permissions" in message or "unknown command" in message:
                denied.append(command[0])
            elif is_outage(error):
                refused = refused or message
    return tuple(denied), refused


def _try_script(client: redis.Redis, key: str) -> str:
    """Return why the publish script can't run, or '' if it can. Passing an invalid epoch keeps it from writing."""
    names = ShardKeys(key)
    keys = (key, names.shard, names.seen("0"), names.last_sequence("0"), names.seen("0"))
    arguments = (5, *keys, "next", "no epoch", "1", "0", "1000", "1000", "id", "0")
    try:
        client.eval(PUBLISH, *arguments)
        reply: Any = client.evalsha(PUBLISH_SHA, *arguments)
    except RedisError as error:
        return describe(error)
    return "" if str(reply).startswith("EPOCH") else f"unexpected reply {reply!r}"
