"""Free memory when Redis is almost full.

Streams are normally trimmed as entries are added. That doesn't happen if a stream is idle, or if Redis is full and
rejects new entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import redis
from redis.exceptions import RedisError

from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.keys import ShardKeys

_log = get_logger("zzol_relay.streams")

_FULL_MEMORY_RATIO = 0.9
"""A server counts as almost full once it uses this fraction of ``maxmemory``."""


def trim_when_full(servers: Servers, stream_keys: Callable[[], Iterable[str]]) -> int:
    """Delete entries past their retention period from each almost full server. Return the number deleted.

    Streams with consumer groups are skipped, because their consumers trim them. Redis errors are only logged, since the
    circuit breaker handles outages.
    """
    dropped = 0
    try:
        full = [client for client in servers.all() if _is_full(client)]
        if full:
            keys = sorted(set(stream_keys()))
            for client, indexes in servers.split(keys):
                if any(client is each for each in full):
                    dropped += _trim(client, [keys[index] for index in indexes])
    except (RedisError, OSError) as error:
        servers.refresh()
        _log.debug("could not check Redis's memory usage or trim its streams", extra={"error": describe(error)})
    if dropped:
        _log.warning("Redis is almost full; deleted entries that were past their retention", extra={"entries": dropped})
    return dropped


def _is_full(client: redis.Redis) -> bool:
    memory: Any = client.info("memory")
    return bool(0 < _FULL_MEMORY_RATIO * memory.get("maxmemory", 0) <= memory["used_memory"])


def _trim(client: redis.Redis, keys: list[str]) -> int:
    time: Any = client.time()
    now = time[0] * 1000 + time[1] // 1000
    retentions = exchange(client, [("HGET", ShardKeys(key).shard, "retention_ms") for key in keys])
    commands = [
        ("XTRIM", key, "MINID", "~", str(max(0, now - int(retention))))
        for key, retention in zip(keys, retentions, strict=True)
        if isinstance(retention, str) and retention != "0"
    ]
    dropped = 0
    # Repeat, because each XTRIM deletes at most 10,000 entries. Keys of the wrong type return an error and are skipped.
    while commands:
        counts = [reply if isinstance(reply, int) else 0 for reply in exchange(client, commands)]
        dropped += sum(counts)
        commands = [command for command, count in zip(commands, counts, strict=True) if count]
    return dropped
