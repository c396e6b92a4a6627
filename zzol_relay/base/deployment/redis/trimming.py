"""Sets the retention of shards in Redis, which publishers apply when they add entries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from redis.exceptions import RedisError, ResponseError

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, is_outage
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script

_TRIMMING = read_script(__package__, "trimming.lua")


class TrimChange(NamedTuple):
    """Sets ``trim_ms``, but does not shorten a retention above ``shortens_up_to_ms``. In both, 0 is for ever."""

    trim_ms: int
    shortens_up_to_ms: int


class ShardTrimming(NamedTuple):
    """The trimming of one shard. ``trim_ms`` applies while it has no consumer group."""

    key: str
    has_groups: bool
    trim_ms: int


def set_trimming(servers: Servers, changes: Mapping[str, TrimChange]) -> list[ShardTrimming]:
    """Apply ``changes``, by shard key. Returns the resulting values. Raises ``BrokerUnavailableError``."""
    keys = sorted(changes)
    commands = [("EVAL", _TRIMMING, "2", key, ShardKeys(key).shard, *map(str, changes[key])) for key in keys]
    try:
        replies = servers.ask_lazily(keys, commands.__getitem__)
    except RedisError as error:
        replies = [error]
    for reply in replies:
        # A shard that another program has overwritten is reported elsewhere.
        concerns_one_shard = isinstance(reply, ResponseError) and not is_outage(reply)
        if isinstance(reply, Exception) and not concerns_one_shard:
            raise BrokerUnavailableError(f"cannot set the retention of streams: {describe(reply)}") from reply
    return [
        ShardTrimming(key, has_groups=bool(reply[0]), trim_ms=int(reply[1]))
        for key, reply in zip(keys, replies, strict=True)
        if not isinstance(reply, Exception)
    ]
