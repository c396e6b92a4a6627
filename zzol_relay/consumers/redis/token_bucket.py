"""The token bucket behind the ``rate`` of a task or webhook."""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script

_DRAW = read_script(__package__, "token_bucket.lua")


class TokenBucket:
    """The bucket of the consumer ``name``. It is stored with its stream's first shard, whose key is ``key``."""

    def __init__(self, settings: Settings, key: str, name: str, per_second: float) -> None:
        self._key = ShardKeys(key).rate(name)
        self.per_second = per_second
        self._client = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)

    async def draw(self, count: int, max_wait: float) -> tuple[int, float]:
        """Draw up to ``count`` tokens, and return their number and the seconds until they may be spent.

        None are drawn if that wait would be longer than ``max_wait``.
        """
        arguments = (repr(self.per_second), count, repr(max_wait))
        ((tokens, microseconds),) = await self._client.execute(("EVAL", _DRAW, 1, self._key, *arguments))
        return tokens, microseconds / 1e6

    def close(self) -> None:
        self._client.close()
