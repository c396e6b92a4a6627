"""Frees memory in a Redis that is almost full.

A stream is trimmed by the command that adds an entry. But a quiet stream gets none, and a full Redis refuses it.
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
"""A server is almost full above this share of its ``maxmemory``."""


def trim_when_full(servers: Servers, stream_keys: Callable[[], Iterable[str]]) -> int:
    """On each server that is almost full, delete the entries that are past their retention. Returns how many.

    Streams with consumer groups are left to their consumers. Errors of Redis are left to the circuit breaker.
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
        _log.debug("could not look at the memory of Redis", extra={"error": describe(error)})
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
    # Redis deletes at most 10,000 entries in a call. A key of another type answers with an error, and is left out.
    while commands:
        counts = [reply if isinstance(reply, int) else 0 for reply in exchange(client, commands)]
        dropped += sum(counts)
        commands = [command for command, count in zip(commands, counts, strict=True) if count]
    return dropped
