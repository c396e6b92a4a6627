"""Redis key names.

All of a shard's keys start with its stream key, which contains a hash tag (the part in braces). This keeps them on the
same cluster node and lets a single ACL pattern cover them.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import re
import zlib
from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")

AUTO_NAMED_SUFFIX = "-auto"
"""Token suffix for consumer group members that have no configured ``consumer_name``.

Their names are generated, so a replacement process never has to wait for the same name to become free.
The hubs of release 2.1 rely on this to cache the event types that a consumer handles.
"""

_STREAM_KEY = re.compile(r"(?P<prefix>[^{}]+):\{(?P<stream>[^{}]+):(?P<shard>\d+)(\.\d+)?\}\Z")
_CELLS = 64
"""A shard's hash slot must fall in a window of ``SLOTS // _CELLS`` slots centered on its ideal position."""


def key_among(keys: Sequence[T], partition: str) -> T:
    """Pick a channel's shard from ``keys``. The result is the same across processes, releases and machines.

    ``partition`` is the channel, or the event ID for an unordered event. ``procedures.sql`` uses the same formula.
    """
    return keys[zlib.crc32(partition.encode()) % len(keys)] if len(keys) > 1 else keys[0]


def shard_of(partition: str, shards: int) -> int:
    """Return the index of a channel's shard."""
    return key_among(range(shards), partition)


def stream_key(prefix: str, stream: str, shard: int) -> str:
    """Return a shard's Redis key, such as ``zzol:{room:0}`` or ``zzol:{room:1.36}``."""
    return f"{prefix}:{{{_hash_tag(stream, shard)}}}"


@functools.cache
def _hash_tag(stream: str, shard: int) -> str:
    """Return the hash tag that determines a shard's cluster slot.

    Never change the result: existing events would be stranded under the old keys.

    Each shard targets the middle of a large gap between the earlier shards' slots, which spreads any number of shards
    evenly over any number of nodes. The suffix after the dot is the lowest number that makes the tag hash to a slot
    near that target.
    """
    tag = f"{stream}:{shard}"
    if shard == 0:
        return tag
    # ``import zzol_relay`` loads this module, and redis-py is slow to import.
    from redis.crc import REDIS_CLUSTER_HASH_SLOTS as SLOTS
    from redis.crc import key_slot

    # Reverse the bits of the shard index and read them as a binary fraction: 1/2, 1/4, 3/4, 1/8, 5/8, ...
    position = int(f"{shard:b}"[::-1], 2) / (1 << shard.bit_length())
    wanted = key_slot(f"{stream}:0".encode()) + round(position * SLOTS)
    for number in itertools.count():
        found = f"{tag}.{number}"
        if (key_slot(found.encode()) - wanted + SLOTS // _CELLS // 2) % SLOTS < SLOTS // _CELLS:
            return found
    raise AssertionError("unreachable")


def stream_keys(prefix: str, stream: str, shards: int) -> tuple[str, ...]:
    """Return a stream's Redis keys, one for each of its ``shards``. ``prefix`` is the ``key_prefix`` setting."""
    return tuple(stream_key(prefix, stream, shard) for shard in range(shards))


def prefix_of(stream_key: str) -> str:
    return stream_key.partition(":{")[0]


def logical_stream(key: str) -> str:
    """Return the stream name in a shard key. Raises ``ValueError`` if ``key`` isn't a shard key."""
    match = _STREAM_KEY.match(key)
    if match is None:
        raise ValueError(f"{key!r} is not the key of a stream's shard")
    return match["stream"]


def is_prerelease_shard(key: str) -> bool:
    """Return whether this is a pre-release shard key, which has a nonzero shard index but no ``.N`` suffix."""
    return re.fullmatch(r"[^{}]+:\{[A-Za-z0-9._-]+:[1-9]\d{0,3}\}", key) is not None


@dataclasses.dataclass(frozen=True, slots=True)
class ShardKeys:
    """Names of the auxiliary keys stored alongside a shard's stream."""

    stream: str

    @property
    def shard(self) -> str:
        """The key of the shard's metadata hash, which includes its epoch and retention period."""
        return f"{self.stream}:shard"

    @property
    def test_write(self) -> str:
        """The key used to test whether the shard's server accepts writes."""
        return f"{self.stream}:probe"

    def seen(self, event_id: str, replay: int = 0) -> str:
        """Return the deduplication key for an event, or for one replay of it."""
        return f"{self.stream}:seen:{event_id}:{replay}" if replay else f"{self.stream}:seen:{event_id}"

    def last_sequence(self, channel: str) -> str:
        """Return the key that stores a channel's last sequence number."""
        return f"{self.stream}:last:" + channel

    def watermark(self, group: str) -> str:
        """Return the key of a consumer group's commit watermark, which is stored under the name "proof"."""
        return f"{self.stream}:group:{group}:proof"

    def fetching(self, group: str) -> str:
        """Return the key that exists while a group has unfinished events that it has fetched from the outbox."""
        return f"{self.stream}:group:{group}:fetching"

    def tally(self, group: str) -> str:
        """Return the key that counts the entries that a group has passed (see ``consumers/redis/shard_lease.lua``)."""
        return f"{self.stream}:group:{group}:tally"

    def rate(self, group: str) -> str:
        """Return the key of the token bucket that limits the calls of a task or webhook. Only shard 0 has one."""
        return f"{self.stream}:group:{group}:rate"

    def deleted(self, group: str) -> str:
        """Return the key that lists the entries that were deleted before a consumer had handled them."""
        return f"{self.stream}:group:{group}:deleted"

    def setback_state(self, channel: str) -> str:
        """Return the key that stores a channel's state after lost commits. See ``channel_state.lua``."""
        return f"{self.stream}:back:" + channel
