"""Determine where a client starts in a durable room, and serve its history requests.

These functions may raise ``RefusedError``, or ``BrokerUnavailableError`` if they need the database while it is down.

A *durable room* is a channel on this server whose history (its *log*) is in the outbox. In this module, a client's
offset or position is the sequence number of its last event, whereas an *entry ID* is a position in Redis. ``last`` is
the highest committed sequence number, which may be above the room's head. A ``start_offset`` is the member's: the
events up to it count as deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Literal, Protocol

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import STATE_IS_BEHIND
from zzol_relay.hub.backend.state import BackendState
from zzol_relay.hub.durable.log import LogPage, RoomLog
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.rooms.positions import Moment
from zzol_relay.hub.rooms.publication import Publication, after_sequence
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.snapshot import RecordedSnapshot, Snapshot
from zzol_relay.hub.sql.channel_log import End
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError, try_again
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")

_MARK_POLL_DELAYS_SECONDS = (0.0, 0.02, 0.05, 0.1, 0.15, 0.15, 0.15, 0.3)
"""The delays between polls while waiting for an in-flight event's row to be marked as published."""


class RoomWithLog(Protocol):
    """The parts of ``DurableRoom`` that this module uses."""

    channel: str
    epoch: str
    shard: HubShard
    log: RoomLog
    reader: LogReader
    history_size: int | None
    """The maximum number of past events that a client may get."""
    head_entry: str
    """A Redis entry ID at or after the head event's entry, or '' if unknown."""

    def check_not_lost(self) -> None: ...

    async def read_end(self) -> End: ...


async def missed_since(
    room: RoomWithLog, offset: int, epoch: str, start_offset: int = 0, *, by_directive: bool = False
) -> LogPage | Literal["epoch", "future", "deleted", "far"]:
    """Return the first page of events that a client missed, or the reason it can't recover all of them.

    Recovery fails if the ``epoch`` has changed, the offset is in the ``future``, events were ``deleted``, or the client
    is too ``far`` behind. ``by_directive`` means that the server chose the offset (``Hub.subscribe``), so the
    ``Rules.history`` limit doesn't apply. The ``hub.rooms`` docstring explains how to add a reason.
    """
    if epoch not in ("", room.epoch):
        return "epoch"
    if not await _exists(room, offset):
        return "future"
    if offset < start_offset:
        return "deleted"
    if not by_directive and offset < _min_allowed_offset(room):
        return "far"
    page = await room.log.after(offset)
    if page.hole is not None:
        return page.hole.why
    return page if await room.log.is_intact_after(page.until) else "deleted"


async def oldest_position(room: RoomWithLog, start_offset: int, *, by_directive: bool = False) -> int:
    """Return the earliest allowed offset with no hole after it: 500, if events 1, 2 and 500 were deleted.

    A client that requests all events starts here when ``missed_since`` refuses it. Any new limit on how far back a
    client may go must also be applied here, or such a client would bypass it.
    """
    log = room.log
    oldest = max(start_offset, 0 if by_directive else _min_allowed_offset(room))
    position = oldest
    while True:
        page = await log.after(position)
        if page.hole is not None:
            oldest = page.hole.until
            position = oldest
        elif await log.is_intact_after(page.until):
            return oldest
        else:
            position = page.until


async def position_of(room: RoomWithLog, snapshot: Snapshot, at_request: Moment) -> int:
    """Return the sequence number of the last event included in a snapshot."""
    position = snapshot.sequence
    if snapshot.id is not None or not (position or isinstance(snapshot, RecordedSnapshot)):
        position = max(position, await _sequence_at(room, snapshot.id or at_request.entry, at_request))
    # If a hole follows the snapshot, the client would keep resubscribing and receiving the same snapshot.
    if (await room.log.after(position)).hole is not None:
        _log.warning("a snapshot is too far behind its stream", extra={"stream": room.shard.stream})
        raise try_again(STATE_IS_BEHIND)
    return position


async def position_of_backend_state(room: RoomWithLog, backend_state: BackendState, start_offset: int) -> int:
    """Return the last sequence number included in the backend's state, defaulting to the head before the call."""
    if backend_state.offset is None:
        return max(backend_state.at_request.head, start_offset)
    offset = backend_state.offset if backend_state.reply_fields else max(backend_state.offset, start_offset)
    if backend_state.epoch not in ("", room.epoch) or not await _can_begin_at(room, offset):
        fix = "make the backend return the offset and epoch that it gets from zzol_position"
        _log.warning(
            "the backend returned a position that does not match the outbox, so the client is not subscribed",
            extra={"stream": room.shard.stream, "offset": backend_state.offset, "fix": fix},
        )
        raise try_again("the state of the room does not fit its events; try again")
    return offset


async def history(
    room: RoomWithLog,
    limit: int,
    since: tuple[int, str] | None,
    reverse: bool,
    wait_for_turn: Callable[[str, int], Awaitable[None]],
    max_entries: int,
    *,
    protobuf: bool = False,
    user: str = "",
    start_offset: int = 0,
) -> Reply:
    """Build the reply to a ``history`` command: up to ``limit`` publications from ``since`` (offset, epoch)."""
    log = room.log
    head = room.log.head
    first = max(start_offset, _min_allowed_offset(room))
    max_entries = max(max_entries, room.history_size or 0)
    limit = max_entries if limit < 0 else min(limit, max_entries)
    if since:
        position, epoch = since
        if limit:
            await _check_history_position(room, position, epoch, reverse=reverse)
    else:
        position = head + 1 if reverse else 0
    # A client that doesn't specify a position accepts gaps.
    across_holes = not position
    if limit and not reverse and position < first:
        if position:
            raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
        position = first
    found: list[Publication] = []
    size = 0
    while len(found) < limit and size < log.max_size:
        is_at_end = position <= first + 1 if reverse else position >= head
        if is_at_end:
            break
        if reverse:
            publications, position = await log.before(position)
            publications = after_sequence(publications, first)
        else:
            page = await log.after(position)
            publications = page.publications
            position = page.until
            if page.hole is not None:
                if not (across_holes or found or publications):
                    raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
                position = page.hole.until if across_holes else head
        for each in publications[: limit - len(found)]:
            size += each.size
            if found and size > log.max_size:
                break
            found.append(each)
    await wait_for_turn(room.channel, size)
    room.check_not_lost()
    replies = [each.as_reply(protobuf, user) for each in found]
    # Clients subscribe from this offset, so it must not cover events that arrived too late for the page.
    offset = max([head, start_offset, *[each.offset for each in found]])
    return {"publications": replies, "epoch": room.epoch, "offset": offset}


async def _check_history_position(room: RoomWithLog, position: int, epoch: str, *, reverse: bool) -> None:
    """Raise ``RefusedError`` if the position is unusable. Reverse reads may start beyond the end of the channel."""
    is_usable = epoch in ("", room.epoch) and (reverse or await _exists(room, position))
    if not is_usable:
        raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)


def _min_allowed_offset(room: RoomWithLog) -> int:
    """Return the oldest offset that ``Rules.history`` allows: 400, if the limit is 100 and the head is 500."""
    return 0 if room.history_size is None else max(0, room.log.head - room.history_size)


async def _can_begin_at(room: RoomWithLog, sequence: int) -> bool:
    """Return whether the channel has reached ``sequence``, and the page that follows it has no hole."""
    return await _exists(room, sequence) and (await room.log.after(sequence)).hole is None


async def _exists(room: RoomWithLog, sequence: int) -> bool:
    """Return whether the channel has reached ``sequence``, which the backend or another hub may have seen first."""
    return sequence <= room.log.last or sequence <= (await room.read_end()).last


async def _sequence_at(room: RoomWithLog, entry_id: str, at_request: Moment) -> int:
    """Translate a Redis entry ID into the channel's last sequence number as of that entry.

    ``at_request`` is the room's position when the snapshot was requested. Any ID between the head's entry and that
    position maps to the head. Other IDs are looked up in the outbox, which requires polling because the row of an event
    that was just sent may not be marked as published yet.
    """
    if at_request.head_entry and entry_order(at_request.head_entry) <= entry_order(entry_id) <= entry_order(
        at_request.entry
    ):
        return at_request.head
    if not at_request.entry:
        raise try_again("temporarily unavailable")
    if entry_id == at_request.entry == "0-0":
        # Redis is empty, so a reader has nothing left to read.
        return at_request.head
    for delay in _MARK_POLL_DELAYS_SECONDS:
        await asyncio.sleep(delay)
        sequence = await asyncio.shield(room.reader.sequence_at(room.channel, entry_id))
        if sequence is not None:
            if sequence == room.log.head and not room.head_entry:
                room.head_entry = entry_id
            return sequence
    raise try_again("an event of the room is on its way; try again")
