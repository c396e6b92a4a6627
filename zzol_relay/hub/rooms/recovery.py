"""Find past events in a ``StreamRoom``: those a client missed, those after a snapshot, and the channel's history.

Use each result before the next ``await``, or it may be missing newer events. Async functions may raise
``BrokerUnavailableError``.

To *recover* is to resume a subscription from an offset. A *publication* is an event as clients receive it. A *snapshot*
is a room's application state at a given point in the stream.

A *repaired* event was republished from the outbox after Redis lost it (see ``Publication.former``). Whether a client
already has such an event depends on where its state came from, which ``repairs.StateOrigin`` describes.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

import msgspec

from zzol_relay.base.events.entry_ids import entry_order, id_before
from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import STATE_IS_BEHIND
from zzol_relay.hub.backend.state import BackendState
from zzol_relay.hub.redis.history import Verdict
from zzol_relay.hub.rooms.positions import RecordedSequence, entry_id_of, epoch_for_client, offset_of, parse_epoch
from zzol_relay.hub.rooms.publication import Publication, after_sequence, latest_only
from zzol_relay.hub.rooms.repairs import StateOrigin, filter_unseen
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.snapshot import RecordedSnapshot, Snapshot, entry_when_read, has_sequence, is_fresh
from zzol_relay.hub.rooms.start import How
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError, try_again
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")

_READ_LIMIT_FIX = "cache the state for less time, or raise the history_entries and history_bytes limits"


class RoomWithPast(Protocol):
    """The part of ``StreamRoom`` that this module uses. See that class for documentation."""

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

    async def next_recorded_entry(self, sequence: int, entry_id: str) -> str | None: ...


class Missed(NamedTuple):
    """The publications after entry ID ``after``, excluding recorded events up to ``sequence``.

    On success, ``how`` is the source of the publications: ``memory`` or ``stream``. Otherwise, it is the reason why
    there are none:

    - ``fresh``: the client didn't ask to recover.
    - ``invalid``: the client's offset doesn't identify a single entry.
    - ``epoch``: Redis may have lost entries since the client got its position.
    - ``trimmed``: the missed entries are no longer in the stream.
    - ``future``: the client's position is past the end of the stream.
    - ``far``: the client missed more than the limits allow.
    """

    how: How
    after: str = ""
    publications: Sequence[Publication] = ()
    sequence: int = 0
    state: StateOrigin = StateOrigin.OWN
    unread_until: str = ""
    """If a partial read couldn't reach back to ``after``, the entry ID up to which publications may be missing."""
    hit_read_limit: bool = False
    """Whether a partial read stopped at the limits, rather than at trimmed entries."""

    @property
    def complete(self) -> bool:
        return self.how in ("memory", "stream")


async def missed_since(
    room: RoomWithPast, offset: int, epoch: str, max_bytes: int, state: StateOrigin, *, by_directive: bool = False
) -> Missed:
    """Return everything a client has missed since its position, or the reason why it can't recover.

    If ``epoch`` ends in ``~N``, the client's snapshot includes the events up to sequence number N, and ``state`` is
    ignored. Pass ``by_directive=True`` if the position comes from a server-side subscribe command, which isn't limited
    by ``Rules.history``.
    """
    if not epoch and not offset:
        epoch = await room.shard.first_epoch()
        if not epoch:
            return Missed("epoch")
        room.check_not_lost(epoch)
    epoch, snapshot_sequence = parse_epoch(epoch)
    after = entry_id_of(offset)
    sequence = snapshot_sequence or 0
    if snapshot_sequence is not None:
        state = StateOrigin.SEQUENCED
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
    missed = _filter_and_check_size(missed._replace(sequence=sequence, state=state), max_bytes)
    exceeds_history = room.history_size is not None and len(missed.publications) > room.history_size
    if exceeds_history and not by_directive:
        missed = Missed("far")
    if missed.how == "far" and not any(each.former for each in publications):
        room.too_far = entry_order(after), sequence
    return missed


async def from_start_by_server(room: RoomWithPast, max_bytes: int, *, by_directive: bool) -> Missed:
    """Return all of the channel's publications, or else the newest ones, for a client that the server starts at 0."""
    # After Redis data loss, a client that starts from the beginning needs the repaired events too.
    state = StateOrigin.OWN if await room.shard.first_epoch() else StateOrigin.SEQUENCED
    missed = await missed_since(room, 0, room.shard.epoch, max_bytes, state, by_directive=by_directive)
    if missed.complete:
        return missed
    return await all_that_is_left(room, max_bytes, state, by_directive=by_directive)


async def all_that_is_left(
    room: RoomWithPast, max_bytes: int, state: StateOrigin, *, by_directive: bool = False
) -> Missed:
    """Return as many of the channel's most recent publications as the limits allow. See also ``missed_since``."""
    after, publications = await _full_history(room)
    publications = latest_only(filter_unseen(publications, state, 0) or [])
    max_count = len(publications) if by_directive or room.history_size is None else room.history_size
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
    """Extend ``missed``, which was complete at ``position``, with the publications that have arrived since.

    Raise a temporary ``RefusedError`` if the result is too large, or has repaired events that the client may already
    have.
    """
    if not missed.complete or not newer:
        return missed
    longer = missed._replace(after=missed.after or position, publications=[*missed.publications, *newer])
    longer = _filter_and_check_size(longer, max_bytes)
    if not longer.complete:
        raise try_again("the room got too much meanwhile; try again")
    return longer


async def after_snapshot(
    room: RoomWithPast, snapshot: Snapshot, position: str, requested_at: float, max_bytes: int
) -> Missed:
    """Return the publications missing from a snapshot that was requested when the shard was at ``position``.

    ``requested_at`` is the ``time.monotonic()`` of the request. If there are too many publications, or one is known to
    be gone, raise a temporary ``RefusedError`` so that the client retries with a newer snapshot.
    """
    after = snapshot.id or position
    sequence = int(snapshot.sequence or 0)
    if sequence and isinstance(snapshot, RecordedSnapshot):
        sequence = RecordedSequence(sequence)
    state = StateOrigin.SEQUENCED
    if not has_sequence(snapshot):
        is_behind = entry_order(after) < entry_order(position)
        state = StateOrigin.UNKNOWN if is_behind or room.shard.may_apply_repeats else StateOrigin.MEMORY
    may_be_cached = not is_fresh(snapshot, requested_at)
    if may_be_cached and snapshot.id is None and isinstance(snapshot, RecordedSnapshot):
        read_at = entry_when_read(snapshot, position, requested_at)
        missed = await _after_cached_sequence(room, sequence, read_at, position, max_bytes)
    else:
        # A fresh snapshot includes the trimmed entries, because those are trimmed only after consumers are done.
        missed = await _read_after(room, after, accepts=("trimmed",))
        if may_be_cached and snapshot.id is not None:
            missed = await _refuse_known_gap(room, missed, sequence)
    if missed.how == "future":
        # Redis has lost the end of the stream, so the snapshot already covers every remaining entry.
        return Missed("stream", sequence=sequence, state=state)
    if state is StateOrigin.UNKNOWN:
        missed = missed._replace(publications=_filter_repaired_by_id(missed.publications, after, position))
    missed = _filter_and_check_size(missed._replace(sequence=sequence, state=state), max_bytes)
    if missed.how == "far":
        fix = (
            "keep the state up to date; for a quiet channel, set Snapshot.id to the last entry read from the whole"
            " shard instead of the channel's own last entry, or omit it if a listener in this process keeps the state"
        )
        _log.warning(
            "a snapshot is too far behind its stream", extra={"stream": room.shard.stream, "id": after, "fix": fix}
        )
    if not missed.complete:
        raise try_again(STATE_IS_BEHIND)
    return missed


async def _after_cached_sequence(
    room: RoomWithPast, sequence: int, read_at: str, position: str, max_bytes: int
) -> Missed:
    """Return the recorded events after ``sequence``, and if possible also the direct events after ``read_at``."""
    needed = await room.next_recorded_entry(sequence, "")
    if needed == "":
        _, known = await _full_history(room)
        needed = next((each.id for each in after_sequence(known, sequence) if each.sequence), None)
    start = min(position, id_before(needed), key=entry_order) if needed else position
    for after in (min(read_at, start, key=entry_order), start):
        missed = await _read_after(room, after, accepts=("trimmed", "far"))
        if needed and missed.unread_until and entry_order(needed) <= entry_order(missed.unread_until):
            raise _gap_after_state(room, missed)
        if _filter_and_check_size(missed._replace(sequence=sequence, state=StateOrigin.SEQUENCED), max_bytes).complete:
            break
    return missed


async def _refuse_known_gap(room: RoomWithPast, missed: Missed, sequence: int) -> Missed:
    """Raise if a partial read lacks an event of this channel that follows ``sequence``. Otherwise, bring it up to date.

    Most gaps hold only other channels' entries, as when a room is quiet for longer than the stream's retention.
    """
    if not missed.unread_until:
        return missed
    after = entry_order(missed.after)
    dropped = room.buffer.last_trimmed
    if dropped is not None and entry_order(dropped.id) > after and after_sequence([dropped], sequence):
        raise _gap_after_state(room, missed)
    with room.collect() as meanwhile:
        needed = await room.next_recorded_entry(int(sequence), missed.after)
    if needed and after < entry_order(needed) <= entry_order(missed.unread_until):
        raise _gap_after_state(room, missed)
    newer = [each for each in meanwhile if entry_order(each.id) > after]
    return missed._replace(publications=[*missed.publications, *newer])


def _gap_after_state(room: RoomWithPast, missed: Missed) -> RefusedError:
    fix = _READ_LIMIT_FIX if missed.hit_read_limit else "cache the state for less time than the stream's retention"
    _log.warning(
        "an event that follows a client's initial state is trimmed or too far back, so the client must try again",
        extra={"stream": room.shard.stream, "fix": fix},
    )
    return try_again(STATE_IS_BEHIND)


async def after_backend_state(room: RoomWithPast, backend_state: BackendState, max_bytes: int) -> Missed:
    """Return the publications that follow the state returned by the backend.

    Start at the backend's position if it is usable, and otherwise at the room's position when the backend was called.
    A backend may keep an idle room's position for longer than Redis keeps the entry, so only a known gap raises a
    temporary ``RefusedError``, as do too many publications.
    """
    # Some languages send 0 for an offset that was never set, so 0 must not replay the events that a state includes.
    if backend_state.offset == 0 and not backend_state.epoch and not backend_state.reply_fields:
        return await from_start_by_server(room, max_bytes, by_directive=False)
    named = None
    if backend_state.offset is not None and parse_epoch(backend_state.epoch)[0] == room.shard.epoch:
        named = entry_id_of(backend_state.offset)
    if named is None:
        missed = Missed("invalid")
    else:
        missed = await _refuse_known_gap(room, await _read_after(room, named, accepts=("trimmed", "far")), 0)
    if not missed.complete:
        missed = await _read_after(room, backend_state.at_request.entry, accepts=("trimmed",))
    missed = _filter_and_check_size(missed, max_bytes)
    if not missed.complete:
        raise try_again(STATE_IS_BEHIND)
    if missed.hit_read_limit:
        _log.warning(
            "a backend's position is too far back to search, so the client may miss direct events",
            extra={"stream": room.shard.stream, "fix": _READ_LIMIT_FIX},
        )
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
    """Answer the ``history`` command. It is limited to the replay buffer, so that clients can't keep Redis busy."""
    shard = room.shard
    buffer = room.buffer
    known_epoch = room.shard.epoch
    if limit:
        await room.load_history()
    await wait_for_turn(room.channel, buffer.data_bytes if limit else 0)
    room.check_not_lost(known_epoch)
    if limit:
        # Load again in case the buffer was evicted to make space for other rooms while we waited.
        await room.load_history()
    found = list(buffer.publications)
    if room.history_size is not None:
        del found[: max(0, len(found) - room.history_size)]
    # The history includes repaired events. Append "~0" to the reply's epoch so that later pages include them too.
    has_repaired = limit and any(each.former for each in found)
    sequence = 0 if has_repaired else None
    if since is not None and limit:
        offset = since[0]
        epoch, snapshot_sequence = parse_epoch(since[1])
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
            # The client is catching up, not paging. Send only the repaired events that its snapshot is known to lack.
            sequence = snapshot_sequence
            known = math.inf if snapshot_sequence is None else snapshot_sequence
            found = [each for each in found if not each.former or (each.sequence or 0) > known]
    if reverse:
        found.reverse()
    if limit >= 0:
        found = found[:limit]
    publications = [each.as_reply(protobuf, user) for each in found]
    epoch = epoch_for_client(shard.epoch, sequence)
    return {"publications": publications, "epoch": epoch, "offset": offset_of(shard.position)}


async def _read_after(room: RoomWithPast, after: str, *, accepts: tuple[Verdict, ...] = ()) -> Missed:
    """Read the publications after an entry ID. With a verdict in ``accepts``, return those that could be read."""
    shard = room.shard
    buffer = room.buffer
    known = buffer.after(after)
    if known is not None and entry_order(after) <= entry_order(shard.position):
        return Missed("memory", after, known)
    until = buffer.newest
    with room.collect() as meanwhile:
        past = await shard.history(room.key, after, until, partial=bool(accepts))
        room.check_not_lost(past.epoch)
        if past.verdict != "complete" and past.verdict not in accepts:
            return Missed(past.verdict)
        buffer.prepend(past.since, past.items, until)
        # The client may come from another process that has read further than this one.
        await shard.wait_for(after)
        room.check_not_lost(past.epoch)
    newer = [each for each in meanwhile if entry_order(each.id) > entry_order(after)]
    unread_until = "" if past.verdict == "complete" else past.since
    return Missed(
        "stream", after, [*past.items, *newer], unread_until=unread_until, hit_read_limit=past.verdict == "far"
    )


async def _full_history(room: RoomWithPast) -> tuple[str, list[Publication]]:
    """Return an entry ID and all publications after it. Read from Redis only if it may have more than the buffer."""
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
    """Return whether the cached ``too_far`` result also applies to this position.

    For example, if 500-0 was too far back, then so is 400-0, unless this client's snapshot covers more events.
    """
    if room.too_far is None:
        return False
    far_entry, far_sequence = room.too_far
    if sequence and isinstance(far_sequence, RecordedSequence) and not isinstance(sequence, RecordedSequence):
        return False
    return entry_order(after) <= far_entry and sequence <= far_sequence


def _filter_repaired_by_id(publications: Sequence[Publication], after: str, position: str) -> list[Publication]:
    """Drop repaired events that a lagging snapshot includes: those whose original entry ID is at most ``after``."""
    needed = []
    for each in publications:
        if not each.former or entry_order(each.id) > entry_order(position):
            needed.append(each)
        elif entry_order(each.former) > entry_order(after):
            needed.append(msgspec.structs.replace(each, former=""))
    return needed


def _filter_and_check_size(missed: Missed, max_bytes: int) -> Missed:
    """Drop events that the client already has or that are superseded (see ``latest``), then check the size limit."""
    if not missed.complete:
        return missed
    lacking = filter_unseen(missed.publications, missed.state, missed.sequence)
    if lacking is None:
        return Missed("epoch")
    publications = latest_only(lacking)
    # max_bytes limits the payloads. Overhead such as tags and offsets may add another 50%, and a single event is always
    # allowed. For example, a 512 KiB limit allows 768 KiB in total. 5,000 events of 10 bytes exceed that: with 160
    # bytes of overhead each, they take 830 KiB.
    data = sum([len(each.data) for each in publications])
    whole = sum([each.size for each in publications])
    if len(publications) > 1 and (data > max_bytes or whole > 1.5 * max_bytes):
        return Missed("far")
    return missed._replace(publications=publications)
