"""Tells the shards in Redis after how long publishers trim them."""

from __future__ import annotations

from collections.abc import Mapping

from redis.exceptions import RedisError, ResponseError

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, is_outage
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script

_TRIMMING = read_script(__package__, "trimming.lua")


def set_trimming(servers: Servers, trim_ms: Mapping[str, int]) -> set[str]:
    """``trim_ms`` is by shard. Returns those that have a consumer group. Raises ``BrokerUnavailableError``."""
    keys = sorted(trim_ms)
    commands = [("EVAL", _TRIMMING, "2", key, ShardKeys(key).shard, str(trim_ms[key])) for key in keys]
    try:
        replies = servers.ask_lazily(keys, commands.__getitem__)
    except RedisError as error:
        replies = [error]
    for reply in replies:
        # A shard that another program has overwritten is reported elsewhere.
        concerns_one_shard = isinstance(reply, ResponseError) and not is_outage(reply)
        if isinstance(reply, Exception) and not concerns_one_shard:
            raise BrokerUnavailableError(f"cannot set the retention of streams: {describe(reply)}") from reply
    return {key for key, reply in zip(keys, replies, strict=True) if reply == 1}
