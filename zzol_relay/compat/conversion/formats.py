"""Converts the keys, entries and entry ids of the pre-release. Pure functions."""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import stream_key
from zzol_relay.compat.channels import channel_of

IDS_PER_SHARD = 10**9

_KEY = re.compile(r"([^{}]+):\{([A-Za-z0-9._-]+):(\d{1,4})(\.\d+)?\}(.*)", re.DOTALL)


class Name(NamedTuple):
    """A stream under a key prefix."""

    prefix: str
    stream: str

    def key(self, number: int) -> str:
        """Today's key of a shard."""
        return stream_key(self.prefix, self.stream, number)

    def old_key(self, number: int) -> str:
        """The key that the pre-release used. For shard 0 it is today's."""
        return f"{self.prefix}:{{{self.stream}:{number}}}"


class Shard(NamedTuple):
    """One shard of a stream. ``is_old``: the pre-release has used this key."""

    name: Name
    number: int
    is_old: bool

    @property
    def key(self) -> str:
        return self.name.old_key(self.number) if self.is_old else self.name.key(self.number)


def parse_key(key: str) -> tuple[Shard, str] | None:
    """The shard that a key belongs to, and the rest of the key. None for all other keys."""
    match = _KEY.fullmatch(key)
    return match and (Shard(Name(match[1], match[2]), int(match[3]), match[4] is None), match[5])


def converted_id(entry_id: str, shard: Shard) -> tuple[int, int]:
    """An id that no entry of another old shard gets. So a row can name its entry without a lookup in Redis."""
    milliseconds, number = entry_order(entry_id)
    return milliseconds, number + (shard.number * IDS_PER_SHARD if shard.is_old else 0)


def id_text(order: tuple[int, int]) -> str:
    return "{}-{}".format(*order)


def converted_fields(stream: str, fields: Sequence[bytes]) -> list[bytes]:
    """The names and values of an entry, with its channel as ``subject``. Only old events change."""
    pairs = list(zip(fields[::2], fields[1::2], strict=True))
    named = dict(pairs)
    aggregate_type, aggregate_id = named.get(b"subject", b"").partition(b"/")[0], named.get(b"partitionkey")
    if aggregate_type and aggregate_id:
        channel = channel_of(stream, aggregate_type.decode(errors="replace"), aggregate_id.decode(errors="replace"))
    elif b"specversion" in named and b"subject" not in named:
        channel = stream
    else:
        return list(fields)
    pairs = [pair for pair in pairs if pair[0] not in (b"subject", b"partitionkey")]
    # After specversion, id, type and source, as in today's entries.
    pairs.insert(4, (b"subject", channel.encode()))
    return [part for pair in pairs for part in pair]


def target_of(fields: Sequence[bytes], shards: int) -> int:
    """The shard of a converted entry, as ``shard_of`` chooses it with ``Event.partition``."""
    named = dict(zip(fields[::2], fields[1::2], strict=True))
    channel = named.get(b"subject", b"")
    return zlib.crc32(channel if b":" in channel else named.get(b"id", b"")) % shards
