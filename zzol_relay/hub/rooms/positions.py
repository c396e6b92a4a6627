"""Convert between entry IDs and the offsets and epochs that clients store.

An offset packs an entry ID into a single integer. It counts milliseconds since the start of 2025, with 4096 positions
per millisecond, so entry 1735689600002-5 has offset 2 × 4096 + 5. Offsets stay below 2**53, JavaScript's limit for safe
integers, until the year 2094.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_FIRST_MS = 1_735_689_600_000
"""The start of 2025, as a Unix time in milliseconds."""
_PER_MS = 4096
_INEXACT = _PER_MS - 1
"""A millisecond's last position, shared by all entries that don't fit. Clients can't recover from such an offset."""
_WITH_SEQUENCE = re.compile(r"(.*)~([0-9]{1,16})")


class RecordedSequence(int):
    """A snapshot's sequence number that covers only recorded events. A plain ``int`` covers direct events too."""

    __slots__ = ()


class Moment(NamedTuple):
    """A room's position at the time the hub requested its application state.

    ``entry`` is the hub's read position in the shard. Only durable rooms set ``head`` (the latest sequence number) and
    ``head_entry`` (see ``DurableRoom.head_entry``).
    """

    entry: str
    head: int = 0
    head_entry: str = ""


class BeyondEndError(ValueError):
    """A ``start_offset`` is beyond the channel's last event, for example because the database was restored."""


def checked_start_offset(offset: int) -> int:
    if type(offset) is not int or not 0 <= offset < 1 << 53:
        raise ValueError(f"start_offset must be a whole number, such as the offset from position(), not {offset!r}")
    return offset


def check_start_offset_applies(offset: int, channel: str, last: int | None) -> None:
    """Raise ``ValueError`` unless the channel has reached ``offset``. ``last`` is None if it isn't durable."""
    stream = channel.partition(":")[0]
    if last is None:
        raise ValueError(f"start_offset needs a durable stream, which {stream!r} is not")
    if offset > last:
        raise BeyondEndError(f"start_offset {offset} is beyond the last event ({last}) of a channel in {stream!r}")


def offset_of(entry_id: str) -> int:
    if entry_id == "0-0":
        return 0
    ms, _, number = entry_id.partition("-")
    offset = (int(ms) - _FIRST_MS) * _PER_MS + min(int(number), _INEXACT)
    return offset if 0 < offset < 1 << 53 else _INEXACT


def entry_id_of(offset: int) -> str | None:
    """Return the entry ID for an offset, or None if the offset doesn't identify a single entry."""
    if offset == 0:
        return "0-0"
    ms, number = divmod(offset, _PER_MS)
    return None if number == _INEXACT else f"{ms + _FIRST_MS}-{number}"


def epoch_for_client(epoch: str, sequence: int | None) -> str:
    """Return the shard's epoch, suffixed with the last sequence number in the client's snapshot if that is known.

    A snapshot can include an event that hasn't reached the stream yet. Clients send their epoch back when they recover,
    so the suffix tells whichever hub they reach to skip that event. A leading zero marks a ``RecordedSequence``,
    which earlier releases read as a plain number.
    """
    if isinstance(sequence, RecordedSequence):
        marked = f"{epoch}~0{sequence}"
        if _WITH_SEQUENCE.fullmatch(marked):
            return marked
    return epoch if sequence is None else f"{epoch}~{sequence}"


def parse_epoch(text: str) -> tuple[str, int | None]:
    """Split a result of ``epoch_for_client`` into the shard's epoch and the sequence number."""
    match = _WITH_SEQUENCE.fullmatch(text)
    if match is None:
        return text, None
    epoch, digits = match.groups()
    sequence = int(digits)
    if sequence and digits.startswith("0"):
        return epoch, RecordedSequence(sequence)
    return epoch, sequence
