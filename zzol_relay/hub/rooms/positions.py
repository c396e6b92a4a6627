"""Turns entry ids into the offsets and epochs that clients remember, and back.

An offset is an entry id as one number. It stays below 2**53, which JavaScript can count to, until the year 2094. It
counts the milliseconds since 2025, with 4096 positions in each: the entry 1735689600002-5 has the offset 2 × 4096 + 5.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_FIRST_MS = 1_735_689_600_000
"""The beginning of 2025."""
_PER_MS = 4096
_INEXACT = _PER_MS - 1
"""The last number of each millisecond stands for all entries that do not fit. Nobody can recover from there."""
_WITH_SEQUENCE = re.compile(r"(.*)~([0-9]{1,16})")


class Moment(NamedTuple):
    """A room's position at the time when the hub requested its state.

    ``entry`` is the position of its shard. ``head`` and ``head_entry`` are those of a durable room.
    """

    entry: str
    head: int = 0
    head_entry: str = ""


def offset_of(entry_id: str) -> int:
    if entry_id == "0-0":
        return 0
    ms, _, number = entry_id.partition("-")
    offset = (int(ms) - _FIRST_MS) * _PER_MS + min(int(number), _INEXACT)
    return offset if 0 < offset < 1 << 53 else _INEXACT


def entry_id_of(offset: int) -> str | None:
    """The entry id of an offset, or None if the offset stands for more than one entry."""
    if offset == 0:
        return "0-0"
    ms, number = divmod(offset, _PER_MS)
    return None if number == _INEXACT else f"{ms + _FIRST_MS}-{number}"


def epoch_for_client(epoch: str, sequence: int | None) -> str:
    """The shard's epoch, with the last ``sequence`` that is in the client's snapshot, if that is known.

    An event may be in the snapshot before it is in the stream. The client sends the epoch back when it recovers, so
    that any server knows to leave this event out.
    """
    return epoch if sequence is None else f"{epoch}~{sequence}"


def parse_epoch(text: str) -> tuple[str, int | None]:
    """Undo ``epoch_for_client``."""
    match = _WITH_SEQUENCE.fullmatch(text)
    return (match[1], int(match[2])) if match else (text, None)
