"""Determine which channels this process reads, based on the shard leases that it holds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from zzol_relay.base.redis.keys import shard_of


class LeasedShard(Protocol):
    @property
    def keeps_lease(self) -> bool: ...

    async def confirm_lease(self) -> bool: ...


class OwnChannels:
    """The channels in the shards that this process has leased.

    ``shards`` must list all of the stream's shards, in order. Events without a key are assigned to the first shard.
    """

    def __init__(self, shards: Sequence[LeasedShard], is_active: Callable[[], bool]) -> None:
        self.shard_count = len(shards)
        self._shards = shards
        self.is_active = is_active
        """Returns False while the consumer is paused or stopping. Thread-safe."""

    @property
    def shards(self) -> list[int]:
        return [number for number, shard in enumerate(self._shards) if shard.keeps_lease]

    def has(self, channel: str) -> bool:
        """Return whether this process owned the channel as of the last lease renewal. Thread-safe."""
        return self.shard_of(channel).keeps_lease

    async def confirm(self, channel: str) -> bool:
        """Check with Redis that this process still owns the channel.

        Return False if it doesn't, or if the consumer is paused or stopping. Raise if Redis is unavailable.
        """
        return await self.shard_of(channel).confirm_lease() and self.is_active()

    def shard_of(self, channel: str) -> LeasedShard:
        return self._shards[shard_of(channel, self.shard_count) if ":" in channel else 0]
