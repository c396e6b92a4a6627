"""The decisions of the loss check about a shard, as pure functions.

Entry ids carry the time of Redis, and rows that of the database. The two clocks are never compared: each only measures
how long ago something was.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.recovery.losses.shard_state import (
    BEGINNING,
    UNVERIFIED,
    EntryState,
    Holdings,
    ShardState,
    earlier,
    id_after,
    later,
)
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG

CLOCK_STEP = timedelta(minutes=1)
"""A search begins this much earlier than it has to, in case a clock was corrected."""
_GRACE = timedelta(minutes=1)
"""Lost events are sent again for this long after their retention, so that live readers get them after an outage."""
_MAX_SAVE_LAG_MS = 60_000
"""How far the saved ``kept_from`` may lag, while no entry lies between it and the exact one."""


class EntryRange(NamedTuple):
    """The entries from ``oldest`` to ``newest``, both included."""

    oldest: str
    newest: str


def needs_search(saved: ShardState, witnesses: Sequence[EntryState]) -> bool:
    """Whether all rows of the shard have to be looked up. ``witnesses`` is what Redis says of the saved ones."""
    return saved.witness.mark == UNVERIFIED.mark or any(each.may_be_lost for each in witnesses)


def has_other_shard_count(holdings: Holdings, shards: int, *, was_resharded: bool) -> bool:
    """Whether Redis or the database may be a copy from before a reshard. The arguments are the database's.

    Then the witness proves nothing: the shard may have the newest entry, and lacks all that were moved in between.
    """
    if not holdings.sorted_for:
        return was_resharded
    return holdings.sorted_for != shards


def may_lack(saved: ShardState, witnesses: Sequence[EntryState], expired: str = "") -> EntryRange | None:
    """The entries that the shard may have lost with its witness. None if it has lost nothing that anybody needs.

    The entries below ``expired`` have passed their retention by now. They count only if a group had not handled them.
    """
    if EntryState.ABSENT not in witnesses or not saved.kept_from:
        return None
    needed_from = earlier(expired, *saved.needs.values()) if saved.groups else ""
    oldest = later(saved.kept_from, saved.given_up_until, needed_from)
    if entry_order(oldest) > entry_order(saved.witness.entry_id):
        return None
    return EntryRange(oldest, saved.witness.entry_id)


def before_search(state: ShardState, holdings: Holdings, retention_ms: int) -> ShardState:
    """The state with the bounds that a search needs."""
    if not state.kept_from:
        # No check has seen the shard. It is assumed to hold the events of its retention.
        lookback = timedelta(milliseconds=retention_ms) or MAX_MARK_COMMIT_LAG
        state = dataclasses.replace(state, kept_from=holdings.id_before(lookback))
    if not state.groups:
        expired = expired_below(holdings, holdings.trim_ms)
        state = dataclasses.replace(state, given_up_until=later(state.given_up_until, expired))
    return state


def expired_below(holdings: Holdings, retention_ms: int) -> str:
    """The entries below this id have passed the retention and its grace. '' if it is 0: unknown or endless."""
    return holdings.id_before(timedelta(milliseconds=retention_ms) + _GRACE) if retention_ms else ""


def search_start(state: ShardState, holdings: Holdings, now: datetime) -> datetime:
    """No row that the shard owes was marked before this time, because a row is marked after its entry was added."""
    age = holdings.age_of(later(state.kept_from, state.given_up_until))
    return max(now - age - CLOCK_STEP, BEGINNING)


def shows_start_of_loss(state: ShardState, loss: EntryRange, entry_id: str, *, is_missing: bool) -> bool:
    """Whether a row with this entry proves that the outbox still has all rows of the loss.

    The cleanup deletes the oldest rows of a stream first. So it is enough to find the row of the oldest entry that may
    be lost, or that of an entry which has survived.
    """
    if not entry_id or state.leaves_out(entry_id):
        return False
    has_survived = not is_missing and entry_order(entry_id) <= entry_order(loss.newest)
    return has_survived or entry_id == loss.oldest


def part_with_rows(loss: EntryRange, holdings: Holdings, rows_are_kept: timedelta) -> EntryRange | None:
    """The entries of the loss that are too young for the cleanup, or else its newest one. None if all are too young.

    A loss begins after the newest entry that has survived. So if Redis has one of these, no lost row was deleted.
    """
    if holdings.age_of(loss.oldest) <= rows_are_kept:
        return None
    return EntryRange(earlier(holdings.id_before(rows_are_kept), loss.newest), loss.newest)


def without_deleted_rows(state: ShardState, holdings: Holdings, loss: EntryRange, *, has_all_rows: bool) -> ShardState:
    """The state after a loss that reached back further than the outbox surely does.

    If no row has such an old entry any more, the next loss must not seem to reach back that far.
    """
    oldest_left = holdings.first or id_after(loss.newest)
    old_entries_have_survived = entry_order(oldest_left) <= entry_order(loss.newest)
    if has_all_rows and old_entries_have_survived:
        return state
    searched = holdings.id_before(MAX_MARK_COMMIT_LAG)
    return dataclasses.replace(state, given_up_until=later(state.given_up_until, searched))


def after_round(
    state: ShardState, holdings: Holdings, retention_ms: int, now: datetime, *, in_new_epoch: bool, caught_up: bool
) -> ShardState:
    """The state to save after a round without a failure. ``caught_up``: no rows wait to be looked up."""
    # In a new epoch, a group may be missing because Redis has lost it.
    if not in_new_epoch and holdings.needs is not None:
        state = dataclasses.replace(state, needs=holdings.needs)
    # A lost row whose marking commits late is found at its second lookup. It has to be owed until then.
    suspicion_is_over = state.doubted_at is not None and caught_up and now - state.doubted_at > MAX_MARK_COMMIT_LAG
    if suspicion_is_over:
        # What nobody needed was not sent again. It stays lost if a new group begins further back.
        given_up = later(state.given_up_until, state.kept_from)
        state = dataclasses.replace(state, given_up_until=given_up, doubted_at=None)
    needed = holdings.kept_from(retention_ms, state.kept_from)
    if state.doubted_at is None:
        state = dataclasses.replace(state, kept_from=needed)
    if caught_up and not in_new_epoch and state.kept_from and holdings.first:
        # ``kept_from`` follows the shard's entries, also while suspect. Otherwise the next loss would seem to reach
        # back to a time from which the shard had no entry. It stays clear of the rows that await their second lookup.
        looked_up = holdings.id_before(2 * MAX_MARK_COMMIT_LAG)
        oldest_needed = earlier(later(holdings.first, needed), looked_up)
        state = dataclasses.replace(state, kept_from=later(state.kept_from, oldest_needed))
    return state


def deferrable_range(saved: ShardState, new: ShardState) -> EntryRange | None:
    """The ids that ``kept_from`` has passed, if that small advance is the only change. Otherwise None.

    If the shard has never had an entry in this range, both states require the same entries, and the write can wait.
    While a loss is suspected, Redis cannot show that, because it may have lost the entry.
    """
    if new.doubted_at is not None or dataclasses.replace(new, kept_from=saved.kept_from) != saved:
        return None
    advance_ms = entry_order(new.kept_from)[0] - entry_order(saved.kept_from)[0]
    return EntryRange(saved.kept_from, new.kept_from) if 0 < advance_ms < _MAX_SAVE_LAG_MS else None


def unverified(saved: ShardState) -> ShardState:
    """The state that makes the next round search the shard. The witness's id still says how far a loss reaches."""
    entry_id = saved.witness.entry_id or UNVERIFIED.entry_id
    return dataclasses.replace(saved, witness=UNVERIFIED._replace(entry_id=entry_id))
