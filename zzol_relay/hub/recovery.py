"""The past of a room: what a client has missed, what came after a snapshot, and the history that clients ask for.

Each answer is complete until the caller's next ``await``. All functions raise ``BrokerUnavailableError``.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.log import get_logger
from zzol_relay.hub.codes import ErrorCode, RefusedError, try_again
from zzol_relay.hub.positions import entry_id_of, offset_of, parse_epoch
from zzol_relay.hub.protocol import Reply
from zzol_relay.hub.publication import Publication, after_sequence, latest_only
from zzol_relay.hub.rooms import Room

__all__ = ["Missed", "Snapshot", "after_snapshot", "check_not_lost", "history", "missed_since"]

_log = get_logger("zzol_relay.hub")

_ENTRY_ID = re.compile(r"[0-9]{1,20}-[0-9]{1,20}")


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a room, for a client that cannot recover. The client gets ``data``, and then every later event.

    ``Snapshot(data)`` is right for state in memory that a subscription or a projection of this process keeps.
    ``Relay.snapshot()`` makes one from the database.

    ``id``: the state has every entry of the shard up to this one, and no later one. By default that is the last entry
    that this process had read when the hub called you. ``sequence``: it also has all recorded events up to this one.
    """

    data: Any
    id: str | None = None
    sequence: int = 0

    def __post_init__(self) -> None:
        if self.id is not None and not _ENTRY_ID.fullmatch(str(self.id)):
            raise ValueError(f"Snapshot.id must be the id of an entry, such as 1800000000000-0, not {self.id!r}")


class Missed(NamedTuple):
    """The publications after the entry ``after``, without the recorded events up to ``sequence``.

    ``how``: they come from ``memory`` or from the ``stream``, or why there are none. ``fresh``: the client did not ask.
    ``invalid``: its offset names no single entry. ``epoch``: Redis has lost entries since. ``trimmed``: the stream no
    longer has them. ``future``: it has no such entry yet. ``far``: they are more than the limits allow.
    """

    how: Literal["memory", "stream", "fresh", "invalid", "epoch", "trimmed", "future", "far"]
    after: str = ""
    publications: Sequence[Publication] = ()
    sequence: int = 0

    @property
    def complete(self) -> bool:
        return self.how in ("memory", "stream")


async def missed_since(room: Room, offset: int, epoch: str, max_bytes: int) -> Missed:
    """All that a client has missed since its position, or nothing."""
    epoch, sequence = parse_epoch(epoch)
    after = entry_id_of(offset)
    if epoch != room.shard.epoch:
        return Missed("epoch")
    if after is None:
        return Missed("invalid")
    if room.shard.may_have_gap_before(after):
        return Missed("trimmed")
    return _shorten(await _read_after(room, after), sequence, max_bytes)


async def after_snapshot(room: Room, after: str, sequence: int, max_bytes: int) -> Missed:
    """What is not in a snapshot. Raises a temporary ``RefusedError`` if that is too much: a newer snapshot will do."""
    # Entries are trimmed only after consumers have handled them, so those are in the snapshot.
    missed = await _read_after(room, after, ignore_trimmed=True)
    if missed.how == "future":
        # Redis has lost the end of the stream. The state has all that is left.
        return Missed("stream", sequence=sequence)
    missed = _shorten(missed, sequence, max_bytes)
    if not missed.complete:
        _log.warning("a snapshot is too far behind its stream", extra={"stream": room.shard.stream, "id": after})
        raise try_again("the state of the room is behind; try again")
    return missed


async def history(room: Room, limit: int, since: tuple[int, str] | None, reverse: bool) -> Reply:
    """See ``Hub.history``. It has what the replay buffer holds, so that clients cannot keep Redis busy with it."""
    shard, buffer = room.shard, room.buffer
    if limit and not room.history_loaded:
        until = buffer.start
        past = await shard.history(room.key, "0-0", until, partial=True)
        check_not_lost(room, past.epoch)
        buffer.prepend(past.since, past.items, until)
        room.history_loaded = True
    found = list(buffer.publications)
    if since is not None and limit:
        offset, epoch = since
        after = entry_id_of(offset)
        if after is None or parse_epoch(epoch)[0] not in ("", shard.epoch):
            raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
        if reverse:
            found = [each for each in found if entry_order(each.id) < entry_order(after)]
        elif (newer := buffer.after(after)) is not None:
            found = newer
        elif offset:
            raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
    if reverse:
        found.reverse()
    publications = [each.as_reply() for each in (found if limit < 0 else found[:limit])]
    return {"publications": publications, "epoch": shard.epoch, "offset": offset_of(shard.position)}


def check_not_lost(room: Room, epoch: str) -> None:
    """Raises a temporary ``RefusedError`` if entries were lost during a visit. Redis has just answered in ``epoch``."""
    if room.removed or epoch != room.shard.epoch:
        raise try_again("entries were lost just now; try again")


async def _read_after(room: Room, after: str, *, ignore_trimmed: bool = False) -> Missed:
    shard, buffer = room.shard, room.buffer
    known = buffer.after(after)
    if known is not None and entry_order(after) <= entry_order(shard.position):
        return Missed("memory", after, known)
    until = buffer.newest
    with room.collect() as meanwhile:
        past = await shard.history(room.key, after, until, partial=ignore_trimmed)
        check_not_lost(room, past.epoch)
        if past.verdict != "complete" and not (past.verdict == "trimmed" and ignore_trimmed):
            return Missed(past.verdict)
        buffer.prepend(past.since, past.items, until)
        # The client may come from another process that has read further than this one.
        await shard.wait_for(after)
        check_not_lost(room, past.epoch)
    newer = [each for each in meanwhile if entry_order(each.id) > entry_order(after)]
    return Missed("stream", after, [*past.items, *newer])


def _shorten(missed: Missed, sequence: int, max_bytes: int) -> Missed:
    if not missed.complete:
        return missed
    publications = latest_only(after_sequence(missed.publications, sequence))
    if sum(each.size for each in publications) > max_bytes:
        return Missed("far")
    return missed._replace(publications=publications, sequence=sequence)
