"""Decide whether events with missing entries are resent by the poller or reported to the operator."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.recovery.failover.sql.store import DatabaseState, TimelineStore
from zzol_relay.recovery.losses.budget import ENVELOPE_BYTES, Budget, LostRows
from zzol_relay.recovery.losses.redis.verification import MAX_ENTRIES_PER_CALL, DedupState, Verifier
from zzol_relay.recovery.losses.shard_state import (
    EntryState,
    Holdings,
    PublishedEntry,
    ShardState,
    Witness,
    earlier,
    later,
)
from zzol_relay.recovery.losses.sql.repair import MissingEvent, RepairStore
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG


@dataclasses.dataclass(slots=True)
class ShardLoss:
    """One shard's loss, spanning the entry IDs from ``oldest`` to ``newest``.

    If ``left_since`` is set, lost events published from that time onward are left to the operator.
    """

    oldest: str
    newest: str = ""
    sent_again: int = 0
    left_since: datetime | None = None
    why_left: str = ""

    def leave(self, since: datetime, why: str) -> None:
        """Record that lost events published from ``since`` onward are left to the operator."""
        self.left_since = min(since, self.left_since or since)
        self.why_left = self.why_left or why


class Repair:
    """Repairs one loss. Pass all missing rows to ``add_missing``, call ``requeue``, and then ``end`` each shard.

    ``add_missing`` receives a shard's rows page by page, so no single call sees the whole loss. If the loss might
    exceed the budget, don't call ``requeue`` until the search has finished, because newer rows may have priority.
    ``on_pending`` is called after rows have been requeued for the poller.
    """

    def __init__(
        self,
        *,
        store: RepairStore,
        verifier: Verifier,
        timeline: TimelineStore,
        settings: Settings,
        on_pending: Callable[[], None],
    ) -> None:
        self._store = store
        self._verifier = verifier
        self._timeline = timeline
        self._settings = settings
        self._on_pending = on_pending
        self._budgets: dict[str, Budget] = {}
        self._refusals: dict[str, str] = {}
        self._losses: dict[str, ShardLoss] = {}

    def add_missing(
        self,
        key: str,
        missing: Sequence[tuple[PublishedEntry, EntryState]],
        state: ShardState,
        holdings: Holdings,
        *,
        knows_shard: bool,
        now: datetime,
    ) -> None:
        """Determine which missing rows were really lost, and select them for resending or leave them to the operator.

        ``missing`` is the shard's next page of missing rows, each with its entry's state. ``knows_shard`` says whether
        the check knows which entries the shard must hold. ``now`` is the database time. May raise
        ``BrokerUnavailableError``.
        """
        may_be_trimmed = {row.id for row, found in missing if found is EntryState.TRIMMED_OR_LOST}
        events = self._store.describe([row for row, _ in missing])
        ids_and_channels = [(event.event_id, event.channel) for event in events]
        last_setback = self._setbacks.get(logical_stream(key), 0)
        dedup_states = self._verifier.remembered(
            key, ids_and_channels, self._settings.sequence_ttl, last_setback=last_setback
        )
        remembered = {
            event.row.id for event, memory in zip(events, dedup_states, strict=True) if _redis_has_seen(memory, event)
        }
        had_before = self._had_before(key, [event for event in events if event.row.id in remembered])
        may_be_trimmed |= had_before
        by_id = {event.row.id for event, memory in zip(events, dedup_states, strict=True) if memory.entry_id}
        only_by_sequence = remembered - by_id - had_before
        unproven = [(row, found) for row, found in missing if row.id in only_by_sequence]
        remembered -= self._sent_to_another_redis(key, unproven, now)
        expired = {event.row.id for event in events if self._has_expired(event, state, holdings)}
        not_lost = (remembered | expired) & may_be_trimmed
        lost = [event for event in events if event.row.id not in not_lost]
        if not lost:
            return
        entry_ids = [event.row.entry_id for event in lost]
        loss = self._losses.setdefault(key, ShardLoss(entry_ids[0]))
        loss.oldest = earlier(loss.oldest, *entry_ids)
        loss.newest = later(loss.newest, *entry_ids)
        was_deleted = bool(remembered - may_be_trimmed)
        refusal = self._refusals.get(key) or self._refusal(knows_shard=knows_shard, was_deleted=was_deleted)
        if refusal:
            self._refusals[key] = refusal
            loss.leave(min(event.row.cursor.at for event in lost), refusal)
        else:
            self._choose(logical_stream(key), lost, state.unhandled_from)

    def streams_to_requeue(self) -> list[str]:
        """Return the streams with rows that have been selected but not yet requeued."""
        return [stream for stream, budget in self._budgets.items() if budget.has_rows]

    def surely_fits(self, stream: str, since: datetime, until: datetime) -> bool:
        """Return whether the budget could hold every row that the stream published in this period, lost or not."""
        free = self._budgets[stream].free
        for count, size in self._store.sizes(stream, since, until):
            free -= size + count * ENVELOPE_BYTES
            if free < 0:
                return False
        return True

    def requeue(self, streams: Iterable[str]) -> Iterator[None]:
        """Requeue the selected rows of these streams for the poller, yielding after each transaction."""
        chosen = [rows for stream in streams for rows in self._budgets[stream].take()]
        for rows in chosen:
            self._losses[rows.key].sent_again += self._store.requeue(rows.key, rows.entries())
            self._on_pending()
            yield

    def end(self, key: str) -> ShardLoss | None:
        """Return and reset the loss accumulated for this shard, or return None if it lost nothing."""
        self._refusals.pop(key, None)
        return self._losses.pop(key, None)

    def row_retention(self, key: str) -> timedelta:
        """Return the minimum time for which the outbox keeps a shard's published rows."""
        return timedelta(seconds=self._store.kept_for(logical_stream(key), self._settings.retention))

    def _has_expired(self, event: MissingEvent, state: ShardState, holdings: Holdings) -> bool:
        """Return whether the event has outlived both the stream's retention period and Redis's deduplication state.

        Without this check, recently trimmed events would be resent to a Redis that restarted with all its data intact.
        The result is always False if the shard has consumer groups, which may still need the event.
        """
        if not holdings.trim_ms or state.groups:
            return False
        memory = self._settings.dedup_window if event.sequence is None else self._settings.sequence_ttl
        return holdings.age_of(event.row.entry_id).total_seconds() > max(holdings.trim_ms / 1000, memory)

    def _refusal(self, *, knows_shard: bool, was_deleted: bool) -> str:
        """Return the reason for leaving a shard's lost events to the operator, or '' if they can be resent.

        A reason applies to the shard's current page and all later pages. Rows from earlier pages are already in the
        budget and are still resent.
        """
        if self._settings.restore == "manual":
            return 'the setting restore is "manual"'
        if not knows_shard:
            return "no worker had seen the stream before, so nobody knows what its consumers still need"
        if was_deleted:
            return "entries were deleted by hand, or later events of their channels are in the stream"
        return ""

    def _choose(self, stream: str, lost: Sequence[MissingEvent], unhandled_from: str) -> None:
        size = self._settings.restore_bytes
        budget = self._budgets.setdefault(stream, Budget(size))
        parts: dict[bool, list[MissingEvent]] = {}
        for event in lost:
            is_unhandled = bool(unhandled_from) and entry_order(event.row.entry_id) >= entry_order(unhandled_from)
            parts.setdefault(is_unhandled, []).append(event)
        for is_unhandled, events in parts.items():
            for shortened in budget.add(LostRows.of(events, is_unhandled=is_unhandled)):
                why = f"the stream {stream} lost more than restore_bytes ({size:,})"
                self._losses[shortened.key].leave(shortened.since, why)

    def _had_before(self, key: str, events: Sequence[MissingEvent]) -> set[int]:
        """Return the IDs of rows for which the shard holds, or has trimmed, a former entry.

        This happens when Redis is restored from a copy that predates an earlier repair of those rows.
        """
        former = [(event.row.id, Witness(entry_id, event.row.mark)) for event in events for entry_id in event.former]
        had = set()
        for some in batched(former, MAX_ENTRIES_PER_CALL):
            found = self._verifier.look_up({key: ("", [entry for _, entry in some])}).get(key)
            if found is None:
                raise BrokerUnavailableError(f"cannot look up entries of {key} in Redis")
            had |= {id_ for (id_, _), state in zip(some, found.states, strict=True) if state is not EntryState.ABSENT}
        return had

    def _sent_to_another_redis(
        self, key: str, missing: Sequence[tuple[PublishedEntry, EntryState]], now: datetime
    ) -> set[int]:
        """Return the IDs of rows published before the last move whose entries this Redis can't have trimmed.

        A channel's last sequence number doesn't prove that this Redis ever received these rows. For example, suppose
        events 4 and 5 were undone and later trimmed here, and new events with the same numbers went to another Redis.
        After moving back, the poller must send the new events here. Redis rejects their sequence numbers, and the
        failover detector handles the conflict as it would have without the move.
        """
        current = self._database_state.redis.value
        if current is None or current.moved_at is None:
            return set()
        # Don't filter by time right after a move: a process may still mark events that it sent to the previous Redis.
        if now > current.moved_at + MAX_MARK_COMMIT_LAG:
            missing = [(row, found) for row, found in missing if row.cursor.at <= current.moved_at]
        if not missing:
            return set()
        by_age = self._verifier.states_by_age(key, [Witness(row.entry_id, row.mark) for row, _ in missing])
        return {
            row.id
            for (row, by_position), aged in zip(missing, by_age, strict=True)
            if EntryState.ABSENT in (by_position, aged)
        }

    @functools.cached_property
    def _database_state(self) -> DatabaseState:
        return self._timeline.read()

    @property
    def _setbacks(self) -> Mapping[str, int]:
        """The time of each stream's last lossy failover.

        A copy of Redis from before that time still contains the sequence numbers of undone events.
        """
        timeline = self._database_state.timeline.value
        return timeline.setbacks if timeline else {}


def _redis_has_seen(memory: DedupState, event: MissingEvent) -> bool:
    """Return whether Redis once had this entry or has moved past it, and so wouldn't accept the event in order."""
    if entry_order(event.row.entry_id)[0] <= memory.setback:
        # The entry was trimmed because consumers had handled it, but the database has since lost their work.
        return False
    if memory.entry_id:
        # A different entry ID means that the event was sent a second time before its row was marked. Treat it as lost,
        # so that resending it updates the row with that ID.
        return memory.entry_id == event.row.entry_id
    # The sequence number proves nothing for a replayed event, which is expected to arrive after later events.
    return event.sequence is not None and not event.replays and event.sequence <= memory.last_sequence
