"""The names of Redis keys.

Every key of a shard begins with the name of its stream, which has a part in braces. So all of them are on the same node
of a cluster, and one ACL pattern covers them.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import re
import zlib
from collections.abc import Sequence
from typing import TypeVar

from redis.crc import REDIS_CLUSTER_HASH_SLOTS as SLOTS
from redis.crc import key_slot

T = TypeVar("T")

AUTO_NAMED_SUFFIX = "-auto"
"""Ends the token of a consumer group's member that has no ``consumer_name``. No successor has to wait for its name."""

_STREAM_KEY = re.compile(r"(?P<prefix>[^{}]+):\{(?P<stream>[^{}]+):(?P<shard>\d+)(\.\d+)?\}\Z")
_CELLS = 64
"""A shard's slot is within this fraction of all slots from the ideal position."""


def key_among(keys: Sequence[T], partition: str) -> T:
    """Pick a channel's shard from ``keys``. The result is the same in every process, version and machine.

    ``partition`` is the channel, or the id of an event that has no order. ``procedures.sql`` computes the same.
    """
    return keys[zlib.crc32(partition.encode()) % len(keys)] if len(keys) > 1 else keys[0]


def shard_of(partition: str, shards: int) -> int:
    """The number of a channel's shard."""
    return key_among(range(shards), partition)


def stream_key(prefix: str, stream: str, shard: int) -> str:
    """The Redis key of one shard: ``zzol:{room:0}``, ``zzol:{room:1.36}`` and so on."""
    return f"{prefix}:{{{_hash_tag(stream, shard)}}}"


@functools.cache
def _hash_tag(stream: str, shard: int) -> str:
    """The part of the key that chooses the slot in a cluster. Never change this: the keys would lose their events.

    Each shard gets a slot in the middle of a large gap between those before it, so that any number of shards is spread
    evenly over any number of nodes. The number after the dot is the first one that leads there.
    """
    tag = f"{stream}:{shard}"
    if shard == 0:
        return tag
    # The binary digits of the shard, reversed after the point: 1/2, 1/4, 3/4, 1/8, 5/8, ...
    position = int(f"{shard:b}"[::-1], 2) / (1 << shard.bit_length())
    wanted = key_slot(f"{stream}:0".encode()) + round(position * SLOTS)
    for number in itertools.count():
        found = f"{tag}.{number}"
        if (key_slot(found.encode()) - wanted + SLOTS // _CELLS // 2) % SLOTS < SLOTS // _CELLS:
            return found
    raise AssertionError("unreachable")


def stream_keys(prefix: str, stream: str, shards: int) -> tuple[str, ...]:
    """The Redis keys of a stream: one for each of its ``shards``. ``prefix`` is the setting ``key_prefix``."""
    return tuple(stream_key(prefix, stream, shard) for shard in range(shards))


def logical_stream(key: str) -> str:
    """The name of the stream that a key belongs to. Raises ``ValueError`` if it is not the key of a shard."""
    match = _STREAM_KEY.match(key)
    if match is None:
        raise ValueError(f"{key!r} is not the key of a stream's shard")
    return match["stream"]


def is_early_shard(key: str) -> bool:
    """Whether only the pre-release has used this key for a shard. It had no number after a dot."""
    return re.fullmatch(r"[^{}]+:\{[A-Za-z0-9._-]+:[1-9]\d{0,3}\}", key) is not None


@dataclasses.dataclass(frozen=True, slots=True)
class ShardKeys:
    """The keys that belong to one shard, beside its stream."""

    stream: str

    @property
    def shard(self) -> str:
        """A hash with the shard's epoch and retention."""
        return f"{self.stream}:shard"

    @property
    def test_write(self) -> str:
        """Written to find out whether the shard's server accepts writes."""
        return f"{self.stream}:probe"

    def seen(self, event_id: str, replay: int = 0) -> str:
        """Remembers an event id, or one replay of the event."""
        return f"{self.stream}:seen:{event_id}:{replay}" if replay else f"{self.stream}:seen:{event_id}"

    def last_sequence(self, channel: str) -> str:
        """Remembers the last sequence of a channel."""
        return f"{self.stream}:last:" + channel

    def skipped(self, group: str) -> str:
        """A hash about the events of newer versions that a consumer has skipped. See ``shard_lease.lua``."""
        return f"{self.stream}:group:{group}:skipped"

    def back(self, channel: str) -> str:
        """The state of a channel after the database has lost commits. See ``channel_state.lua``."""
        return f"{self.stream}:back:" + channel
