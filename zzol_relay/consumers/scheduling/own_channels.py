"""Tells which channels this process reads: those of the shards whose lease it holds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from zzol_relay.base.redis.keys import shard_of


class LeasedShard(Protocol):
    @property
    def keeps_lease(self) -> bool: ...

    async def confirm_lease(self) -> bool: ...


class OwnChannels:
    """``shards`` are all shards of the stream, in order. Events without a key count as a channel of the first."""

    def __init__(self, shards: Sequence[LeasedShard], is_active: Callable[[], bool]) -> None:
        self.shard_count = len(shards)
        self._shards = shards
        self._is_active = is_active

    @property
    def shards(self) -> list[int]:
        return [number for number, shard in enumerate(self._shards) if shard.keeps_lease]

    def has(self, channel: str) -> bool:
        """As of the last renewal of the lease. Thread-safe."""
        return self._shard_of(channel).keeps_lease

    async def confirm(self, channel: str) -> bool:
        """Ask Redis, and raise if it is unavailable. False too if the consumer is paused, or stops."""
        return await self._shard_of(channel).confirm_lease() and self._is_active()

    def _shard_of(self, channel: str) -> LeasedShard:
        return self._shards[shard_of(channel, self.shard_count) if ":" in channel else 0]
