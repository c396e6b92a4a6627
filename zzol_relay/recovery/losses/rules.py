"""The loss check's decisions about a shard, as pure functions.

Entry IDs use the Redis clock, while rows use the database clock. The two clocks are never compared directly. Each is
only used to measure how long ago something happened.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from zzol_relay.base.config.retention import REPAIR_GRACE_SECONDS
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.recovery.losses.shard_state import (
    BEGINNING,
    UNVERIFIED,
    EntryState,
    Holdings,
    ShardState,
    Witness,
    earlier,
    id_after,
    later,
)
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG

CLOCK_MARGIN = timedelta(minutes=1)
"""A search starts this much earlier than necessary, in case a clock was adjusted."""
_MAX_SAVE_LAG_MS = 60_000
"""How far the saved ``kept_from`` may lag behind the exact value, provided that no entry lies between them."""


class EntryRange(NamedTuple):
    """The entries from ``oldest`` to ``newest``, inclusive."""

    oldest: str
    newest: str


def needs_search(saved: ShardState, witnesses: Sequence[EntryState]) -> bool:
    """Return whether the whole shard must be searched. ``witnesses`` holds the lookup result for the saved witness."""
    return saved.witness.mark == UNVERIFIED.mark or any(each.may_be_lost for each in witnesses)


def has_other_shard_count(holdings: Holdings, shards: int, *, was_resharded: bool) -> bool:
    """Return whether Redis or the database may be a copy that predates a resharding.

    If so, the witness proves nothing: the shard may have its newest entry but lack all the entries that resharding
    moved. ``shards`` and ``was_resharded`` come from the database.
    """
    if not holdings.resharded_to:
        return was_resharded
    return holdings.resharded_to != shards


def possibly_lost(saved: ShardState, witnesses: Sequence[EntryState], expired: str = "") -> EntryRange | None:
    """Return the range of entries that may have been lost along with the witness, or None if nothing needed was lost.

    Entries below ``expired`` are now past the retention period, so they count only if a group hadn't handled them.
    """
    if EntryState.ABSENT not in witnesses or not saved.kept_from:
        return None
    needed_from = earlier(expired, *saved.needs.values()) if saved.groups else ""
    oldest = later(saved.kept_from, saved.given_up_until, needed_from)
    if entry_order(oldest) > entry_order(saved.witness.entry_id):
        return None
    return EntryRange(oldest, saved.witness.entry_id)


def before_search(state: ShardState, holdings: Holdings, retention_ms: int) -> ShardState:
    """Return the state with the search's lower bounds, ``kept_from`` and ``given_up_until``, filled in."""
    if not state.kept_from:
        # The shard has never been checked. Assume that it should hold all events within its retention period.
        lookback = timedelta(milliseconds=retention_ms) or MAX_MARK_COMMIT_LAG
        state = dataclasses.replace(state, kept_from=holdings.id_before(lookback))
    if not state.groups:
        expired = expired_below(holdings, holdings.trim_ms)
        state = dataclasses.replace(state, given_up_until=later(state.given_up_until, expired))
    return state


def expired_below(holdings: Holdings, retention_ms: int) -> str:
    """Return the ID below which entries are past the retention period plus the grace period.

    Return '' if ``retention_ms`` is 0, which means unknown or unlimited.
    """
    age = timedelta(milliseconds=retention_ms, seconds=REPAIR_GRACE_SECONDS)
    return holdings.id_before(age) if retention_ms else ""


def with_expired_witness(state: ShardState, witness: Witness, found: Sequence[EntryState], expired: str) -> ShardState:
    """Remember a lost witness that is too old to be resent. It tells projections of the loss after the cleanup."""
    owed_from = earlier(expired, later(state.kept_from, state.given_up_until))
    if any(each.may_be_lost for each in found) and (0, 0) < entry_order(witness.entry_id) < entry_order(owed_from):
        return state.leaving_out(witness.entry_id, witness.entry_id)
    return state


def search_start(state: ShardState, holdings: Holdings, now: datetime) -> datetime:
    """Return the database time at which a search should start.

    A row is marked after its entry is added, so no required row was marked before the oldest required entry was added.
    """
    age = holdings.age_of(later(state.kept_from, state.given_up_until))
    return max(now - age - CLOCK_MARGIN, BEGINNING)


def shows_start_of_loss(state: ShardState, loss: EntryRange, entry_id: str, *, is_missing: bool) -> bool:
    """Return whether finding the row for this entry proves that the outbox still has every lost row.

    The cleanup deletes a stream's oldest rows first, so it is enough to find the row for either the oldest entry that
    may be lost or an entry that survived the loss.
    """
    if not entry_id or state.leaves_out(entry_id):
        return False
    has_survived = not is_missing and entry_order(entry_id) <= entry_order(loss.newest)
    return has_survived or entry_id == loss.oldest


def part_with_rows(loss: EntryRange, holdings: Holdings, row_retention: timedelta) -> EntryRange | None:
    """Return the part of the loss whose rows are too recent to have been cleaned up.

    A loss starts after the newest surviving entry, so if Redis has any entry in the returned range, no lost row has
    been deleted. If no entry is recent enough, the range contains only the newest entry. If the whole loss is recent,
    return None, because there is nothing to check.
    """
    if holdings.age_of(loss.oldest) <= row_retention:
        return None
    return EntryRange(earlier(holdings.id_before(row_retention), loss.newest), loss.newest)


def without_deleted_rows(state: ShardState, holdings: Holdings, loss: EntryRange, *, has_all_rows: bool) -> ShardState:
    """Return the state after a loss that reached back beyond the outbox's guaranteed retention period.

    If the old rows were deleted or are all being resent, no row will refer to such old entries anymore. Advance
    ``given_up_until`` in that case, so that the next loss doesn't appear to reach back equally far.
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
    """Return the state to save after a successful round. ``caught_up`` means that no rows remain to be looked up."""
    # Keep the saved groups in a new epoch, since Redis may have lost some of them.
    if not in_new_epoch and holdings.needs is not None:
        state = dataclasses.replace(state, needs=holdings.needs)
    # If a lost row's marking commits late, only the second pass finds it, so the row must stay required until then.
    suspicion_is_over = state.doubted_at is not None and caught_up and now - state.doubted_at > MAX_MARK_COMMIT_LAG
    if suspicion_is_over:
        # Lost entries that nobody needed weren't resent. Give up on them, even if a new group starts further back.
        given_up = later(state.given_up_until, state.kept_from)
        state = dataclasses.replace(state, given_up_until=given_up, doubted_at=None)
    needed = holdings.kept_from(retention_ms, state.kept_from)
    if state.doubted_at is None:
        state = dataclasses.replace(state, kept_from=needed)
    if caught_up and not in_new_epoch and state.kept_from and holdings.first:
        # Advance ``kept_from`` toward the oldest needed entry, even while the shard is suspect. Otherwise the next loss
        # would appear to include a period in which the shard had no entries. Stop short of the rows that are still
        # waiting for the second pass.
        looked_up = holdings.id_before(2 * MAX_MARK_COMMIT_LAG)
        oldest_needed = earlier(later(holdings.first, needed), looked_up)
        state = dataclasses.replace(state, kept_from=later(state.kept_from, oldest_needed))
    return state


def deferrable_range(saved: ShardState, new: ShardState) -> EntryRange | None:
    """Return the range of IDs that ``kept_from`` has passed if that small advance is the only change, or else None.

    If the shard never had an entry in this range, both states require the same entries, so the write can wait. That
    can't be established while a loss is suspected, because Redis may have lost such an entry.
    """
    if new.doubted_at is not None or dataclasses.replace(new, kept_from=saved.kept_from) != saved:
        return None
    advance_ms = entry_order(new.kept_from)[0] - entry_order(saved.kept_from)[0]
    return EntryRange(saved.kept_from, new.kept_from) if 0 < advance_ms < _MAX_SAVE_LAG_MS else None


def unverified(saved: ShardState) -> ShardState:
    """Return a state that makes the next round search the shard. Keep the witness's ID as the upper bound of a loss."""
    entry_id = saved.witness.entry_id or UNVERIFIED.entry_id
    return dataclasses.replace(saved, witness=UNVERIFIED._replace(entry_id=entry_id))
