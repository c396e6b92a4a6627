"""Recovery in a ``StreamRoom``: what a client has missed, what came after a snapshot, and its history.

Use a result before the next ``await``, or it may lack newer events. All functions raise ``BrokerUnavailableError``.

To *recover* is to resume a subscription from an offset.

A *publication* is an event as clients get it. A *snapshot* is a room's application state at a point of the stream.
A *repaired* event was sent again from the outbox after Redis lost it; ``former`` is its original entry id. ``State``
says where the client's state came from, which decides whether it has those events already: see ``repairs``.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

import msgspec

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.hub.backend.state import BackendState
from zzol_relay.hub.rooms.positions import entry_id_of, epoch_for_client, offset_of, parse_epoch
from zzol_relay.hub.rooms.publication import Publication, latest_only
from zzol_relay.hub.rooms.repairs import State, news
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.snapshot import Snapshot, names_sequence
from zzol_relay.hub.rooms.start import How
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError, try_again
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")


class RoomWithPast(Protocol):
    """What these functions need of a ``StreamRoom``, which explains each name."""

    channel: str
    key: str
    shard: HubShard
    buffer: ReplayBuffer
    history_size: int | None
    too_far: tuple[tuple[int, int], int] | None
    readable_since: str | None

    def check_not_lost(self, epoch: str) -> None: ...

    def collect(self) -> AbstractContextManager[list[Publication]]: ...

    async def load_history(self) -> None: ...


class Missed(NamedTuple):
    """The publications after the entry ``after``, without the recorded events up to ``sequence``.

    ``how``: they come from ``memory`` or from the ``stream``, or why there are none. ``fresh``: the client did not ask.
    ``invalid``: its offset names no single entry. ``epoch``: Redis has lost entries since. ``trimmed``: the stream no
    longer has them. ``future``: it has no such entry yet. ``far``: they are more than the limits allow.
    """

    how: How
    after: str = ""
    publications: Sequence[Publication] = ()
    sequence: int = 0
    state: State = State.OWN

    @property
    def complete(self) -> bool:
        return self.how in ("memory", "stream")


async def missed_since(
    room: RoomWithPast, offset: int, epoch: str, max_bytes: int, state: State, *, by_directive: bool = False
) -> Missed:
    """All that a client has missed since its position, or nothing.

    A client's ``epoch`` may end in ``~N``: its snapshot has the events up to sequence N. Then ``state`` is ignored.

    ``by_directive``: the position comes from a server-side subscribe command, so ``Rules.history`` does not limit it.
    """
    if not epoch and not offset:
        epoch = await room.shard.first_epoch()
        if not epoch:
            return Missed("epoch")
        room.check_not_lost(epoch)
    epoch, counted = parse_epoch(epoch)
    after = entry_id_of(offset)
    sequence = counted or 0
    if counted is not None:
        state = State.COUNTED
    if epoch != room.shard.epoch:
        return Missed("epoch")
    if after is None:
        return Missed("invalid")
    if room.shard.may_have_gap_before(after):
        return Missed("trimmed")
    # A whole room may reconnect from the same position. The first client's "far" is cached for the rest.
    if not by_directive and _is_too_far(room, after, sequence):
        return Missed("far")
    missed = await _read_after(room, after)
    if not missed.complete:
        return missed
    if not by_directive and _is_too_far(room, after, sequence):
        return Missed("far")
    publications = missed.publications
    missed = _shorten(missed._replace(sequence=sequence, state=state), max_bytes)
    exceeds_history = room.history_size is not None and len(missed.publications) > room.history_size
    if exceeds_history and not by_directive:
        missed = Missed("far")
    if missed.how == "far" and not any(each.former for each in publications):
        room.too_far = entry_order(after), sequence
    return missed


async def all_that_is_left(room: RoomWithPast, max_bytes: int, state: State) -> Missed:
    """The newest publications that the channel still has, as many as the limits and ``Rules.history`` allow."""
    after, publications = await _full_history(room)
    publications = latest_only(news(publications, state, 0) or [])
    max_count = len(publications) if room.history_size is None else room.history_size
    kept: list[Publication] = []
    size = 0
    for each in reversed(publications):
        size += each.size
        if len(kept) == max_count or (kept and size > max_bytes):
            after = each.id
            break
        kept.append(each)
    return Missed("stream", after, kept[::-1], state=state)


def continued(missed: Missed, position: str, newer: Sequence[Publication], max_bytes: int) -> Missed:
    """``missed``, which was complete at ``position``, with what came since. Raises a temporary ``RefusedError``."""
    if not missed.complete or not newer:
        return missed
    longer = missed._replace(after=missed.after or position, publications=[*missed.publications, *newer])
    longer = _shorten(longer, max_bytes)
    if not longer.complete:
        raise try_again("the room got too much meanwhile; try again")
    return longer


async def after_snapshot(room: RoomWithPast, snapshot: Snapshot, position: str, max_bytes: int) -> Missed:
    """What is not in a snapshot that was begun at ``position``.

    Raises a temporary ``RefusedError`` if that is too much or in doubt: a newer snapshot will do.
    """
    after = snapshot.id or position
    sequence = int(snapshot.sequence or 0)
    state = State.COUNTED
    if not names_sequence(snapshot):
        is_behind = entry_order(after) < entry_order(position)
        state = State.UNKNOWN if is_behind or room.shard.may_apply_repeats else State.MEMORY
    # Entries are trimmed only after consumers have handled them, so those are in the snapshot.
    missed = await _read_after(room, after, ignore_trimmed=True)
    if missed.how == "future":
        # Redis has lost the end of the stream. The state has all that is left.
        return Missed("stream", sequence=sequence, state=state)
    if state is State.UNKNOWN:
        missed = missed._replace(publications=_filter_repaired_by_id(missed.publications, after, position))
    missed = _shorten(missed._replace(sequence=sequence, state=state), max_bytes)
    if missed.how == "far":
        _log.warning("a snapshot is too far behind its stream", extra={"stream": room.shard.stream, "id": after})
    if not missed.complete:
        raise try_again("the state of the room is behind; try again")
    return missed


async def after_backend_state(room: RoomWithPast, given: BackendState, max_bytes: int) -> Missed:
    """What came after the position that the backend names, or else after the call. Raises a temporary ``RefusedError``.

    A backend may keep the position of a quiet room for longer than Redis does.
    """
    named = None
    if given.offset is not None and parse_epoch(given.epoch)[0] == room.shard.epoch:
        named = entry_id_of(given.offset)
    if named is None:
        missed = Missed("invalid")
    else:
        missed = await _read_after(room, named, ignore_trimmed=True)
    if not missed.complete:
        missed = await _read_after(room, given.asked.entry, ignore_trimmed=True)
    missed = _shorten(missed, max_bytes)
    if not missed.complete:
        raise try_again("the state of the room is behind; try again")
    return missed


async def history(
    room: RoomWithPast,
    limit: int,
    since: tuple[int, str] | None,
    reverse: bool,
    wait_for_turn: Callable[[str, int], Awaitable[None]],
    *,
    protobuf: bool = False,
    user: str = "",
) -> Reply:
    """The reply to ``history``. It has only what the replay buffer holds, so that clients cannot keep Redis busy."""
    shard = room.shard
    buffer = room.buffer
    known_epoch = room.shard.epoch
    if limit:
        await room.load_history()
    await wait_for_turn(room.channel, buffer.data_bytes if limit else 0)
    room.check_not_lost(known_epoch)
    if limit:
        # The buffer may have been evicted for other rooms meanwhile.
        await room.load_history()
    found = list(buffer.publications)
    if room.history_size is not None:
        del found[: max(0, len(found) - room.history_size)]
    # Repaired events belong to the history. The reply's epoch ends in "~0", so that later pages include them too.
    has_repaired = limit and any(each.former for each in found)
    sequence = 0 if has_repaired else None
    if since is not None and limit:
        offset = since[0]
        epoch, counted = parse_epoch(since[1])
        after = entry_id_of(offset)
        if after is None or epoch not in ("", shard.epoch):
            raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
        if reverse:
            found = [each for each in found if entry_order(each.id) < entry_order(after)]
        else:
            newer = buffer.after(after)
            if newer is not None and len(newer) <= len(found):
                found = newer
            elif offset:
                raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
        is_at_repaired_event = any(each.former and each.id == after for each in buffer.publications)
        is_paging = reverse or not epoch or is_at_repaired_event
        if sequence is not None and not is_paging:
            # For a client at this position, they are old unless its snapshot lacks them.
            sequence = counted
            known = math.inf if counted is None else counted
            found = [each for each in found if not each.former or (each.sequence or 0) > known]
    if reverse:
        found.reverse()
    if limit >= 0:
        found = found[:limit]
    publications = [each.as_reply(protobuf, user) for each in found]
    epoch = epoch_for_client(shard.epoch, sequence)
    return {"publications": publications, "epoch": epoch, "offset": offset_of(shard.position)}


async def _read_after(room: RoomWithPast, after: str, *, ignore_trimmed: bool = False) -> Missed:
    shard = room.shard
    buffer = room.buffer
    known = buffer.after(after)
    if known is not None and entry_order(after) <= entry_order(shard.position):
        return Missed("memory", after, known)
    until = buffer.newest
    with room.collect() as meanwhile:
        past = await shard.history(room.key, after, until, partial=ignore_trimmed)
        room.check_not_lost(past.epoch)
        if past.verdict != "complete" and not (past.verdict == "trimmed" and ignore_trimmed):
            return Missed(past.verdict)
        buffer.prepend(past.since, past.items, until)
        # The client may come from another process that has read further than this one.
        await shard.wait_for(after)
        room.check_not_lost(past.epoch)
    newer = [each for each in meanwhile if entry_order(each.id) > entry_order(after)]
    return Missed("stream", after, [*past.items, *newer])


async def _full_history(room: RoomWithPast) -> tuple[str, list[Publication]]:
    """An entry, and all publications after it. They come from memory, unless Redis may have older ones."""
    buffer = room.buffer
    if room.readable_since is None or entry_order(room.readable_since) < entry_order(buffer.start):
        until = buffer.newest
        with room.collect() as meanwhile:
            past = await room.shard.history(room.key, "0-0", until, partial=True)
        room.check_not_lost(past.epoch)
        buffer.prepend(past.since, past.items, until)
        room.readable_since = past.since
        if entry_order(past.since) < entry_order(buffer.start):
            return past.since, [*past.items, *meanwhile]
    return buffer.start, list(buffer.publications)


def _is_too_far(room: RoomWithPast, after: str, sequence: int) -> bool:
    """Whether the cached ``too_far`` applies. If 500-0 was too far back, so is 400-0, unless its snapshot has more."""
    if room.too_far is None:
        return False
    far_entry, far_sequence = room.too_far
    return entry_order(after) <= far_entry and sequence <= far_sequence


def _filter_repaired_by_id(publications: Sequence[Publication], after: str, position: str) -> list[Publication]:
    """Drop the repaired events that a lagging snapshot has: those whose original entry id is at most ``after``."""
    needed = []
    for each in publications:
        if not each.former or entry_order(each.id) > entry_order(position):
            needed.append(each)
        elif entry_order(each.former) > entry_order(after):
            needed.append(msgspec.structs.replace(each, former=""))
    return needed


def _shorten(missed: Missed, max_bytes: int) -> Missed:
    """Drop events that the client has, or that a newer one with the same ``latest`` replaces. Then check the size."""
    if not missed.complete:
        return missed
    lacking = news(missed.publications, missed.state, missed.sequence)
    if lacking is None:
        return Missed("epoch")
    publications = latest_only(lacking)
    # The limit is for the data. Tags and offsets may add half as much, and a single event always fits.
    # With 512 KiB, 5,000 events of 10 bytes are too many: each has 160 bytes more, so they take 830 of 768 KiB.
    data = sum([len(each.data) for each in publications])
    whole = sum([each.size for each in publications])
    if len(publications) > 1 and (data > max_bytes or whole > 1.5 * max_bytes):
        return Missed("far")
    return missed._replace(publications=publications)
