"""Detect every recorded event that Redis has lost, regardless of which process sent it. This runs in the leader.

The check looks up each published row in Redis. The same script call verifies the shard's witness and returns the newest
entry as the next witness. Because Redis loses data from the end of a stream, any loss includes either the witness or an
entry that hasn't been looked up yet. If either is missing, the check looks up all entries that the shard must hold and
passes the rows of the missing ones to ``repair``.

A marking (the UPDATE that marks rows as published) can commit late, so a second pass rechecks each row once no earlier
marking can still commit. Two shortcuts keep this cheap. Both compare cached markings with those in the database:

- If this process sent the whole batch, the first pass looks up only the last entry from each publish script call.
- The second pass skips markings whose rows haven't changed since the first pass.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from zzol_relay.base.batches import batched
from zzol_relay.base.deployment.sql.layouts import LayoutStore, StreamLayout
from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import OLDER_THAN_OUTBOX
from zzol_relay.base.redis.keys import logical_stream, stream_keys
from zzol_relay.outbox.delivery_result import DeliveryResult
from zzol_relay.recovery.bookmarks import Bookmarks
from zzol_relay.recovery.failover.other_prefixes import OtherPrefixes
from zzol_relay.recovery.losses import rules
from zzol_relay.recovery.losses.dormant import is_unchanged, shards_to_skip
from zzol_relay.recovery.losses.known_markings import KnownMarkings
from zzol_relay.recovery.losses.redis.verification import MAX_ENTRIES_PER_CALL, Lookup, Verifier
from zzol_relay.recovery.losses.repair import Repair
from zzol_relay.recovery.losses.shard_state import (
    BEGINNING,
    Cursor,
    EntryState,
    Holdings,
    PublishedEntry,
    ShardState,
    Witness,
)
from zzol_relay.recovery.losses.sql.reports import LossStore
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG, PAGE, Marking, VerificationStore

_log = get_logger("zzol_relay.loss_check")

_TYPICAL_MARK_COMMIT_LAG = timedelta(seconds=1)
"""Rows marked more recently than this wait for the next round, because earlier markings may still be uncommitted."""
_MAX_PAGES_PER_ROUND = 20
"""A round saves its progress after this many pages of new rows or markings."""
_SEARCH_PAGE_ROWS = 4 * PAGE
"""Rows per search page. Pages are large because each affected shard costs extra queries and a commit per page."""
_MIN_LOOKUPS_SAVED = 20
"""A batch is cached only if that saves this many lookups, because caching it takes a query."""

_Found = list[tuple[PublishedEntry, EntryState]]


@dataclasses.dataclass(kw_only=True)
class LossCheck:
    """Verifies published rows against Redis, in rounds.

    ``make_repair`` creates a ``Repair`` for each round. ``on_epoch`` is called when a shard has entered a new epoch.

    Concurrent checks are safe: only one saves its progress, and a row is requeued only once.
    """

    store: VerificationStore
    layouts: LayoutStore
    losses: LossStore
    verifier: Verifier
    prefixes: OtherPrefixes
    bookmarks: Bookmarks
    make_repair: Callable[[], Repair]
    report_loss: Callable[[str, str, str], None]
    on_epoch: Callable[[], None]

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._suspects: dict[str, datetime] = {}
        self.round_numbers = itertools.count()
        self.sent = KnownMarkings()
        """Batches published by this process's poller. The first pass only needs to look up their samples."""
        self.looked_up = KnownMarkings()
        """Markings verified by the first pass. The saved witnesses cover them, so the second pass can skip them."""
        self.first_entries: dict[str, str] = {}
        """The oldest entry of each shard in its last completed round. It changes when Redis trims the shard."""

    def cache_batch(self, batch: DeliveryResult) -> None:
        """Cache a batch whose published rows this process has just marked. Thread-safe."""
        if len(batch.published) - len(batch.samples) < _MIN_LOOKUPS_SAVED:
            return
        first = batch.samples[0]
        at = self.store.marked_at(first.id, first.entry_id)
        if not at:
            return
        samples = [
            PublishedEntry(
                id=row.id,
                stream_key=row.stream_key,
                entry_id=row.entry_id,
                mark=Witness.of(row.entry_id, row.event_id).mark,
                marked_at=str(at),
            )
            for row in batch.samples
        ]
        row_ids = [row.id for row in batch.published]
        self.sent.add(Marking.of(at, row_ids), samples)

    def suspect(self, row: PublishedEntry) -> None:
        """Report a row whose entry is missing, so that the next round searches its shard. Thread-safe."""
        self._suspects[row.stream_key] = min(row.cursor.at, self._suspects.get(row.stream_key, datetime.max))

    def run_once(
        self, may_continue: Callable[[], bool] = lambda: True, *, at_once: bool = False, skips_dormant: bool = False
    ) -> bool:
        """Check all shards. Rows marked within the last second normally wait, unless ``at_once`` is set.

        ``may_continue`` is called after each page and can return False to stop the check. Database errors propagate.
        Return False if Redis answered for no shard.
        """
        with self._lock:
            more = True
            while more and may_continue():
                suspects = self._suspects
                self._suspects = {}
                round_ = _Round(self, dict(suspects), may_continue)
                more = round_.run(at_once, skips_dormant)
                if round_.redis_is_unavailable():
                    return False
            return True


@dataclasses.dataclass(slots=True)
class _Shard:
    """A shard's working state during one round.

    - ``cause``: why the shard entered a new epoch, or '' if it didn't.
    - ``is_known``: the saved state or the retention period in Redis tells which entries the shard must hold.
    - ``search_from``: the marking time at which to start searching for lost events, or None if no search is due.
    - ``failed``: the next round must search the shard, because Redis didn't respond, Redis lost entries during this
      round, or the search was interrupted.
    - ``possibly_lost``: the range of entries that the shard may have lost.
    - ``has_all_rows``: the search found a row that proves the outbox reaches back to the start of the loss.
    """

    key: str
    state: ShardState
    holdings: Holdings
    layout: StreamLayout | None
    cause: str
    is_known: bool
    search_from: datetime | None = None
    failed: bool = False
    possibly_lost: rules.EntryRange | None = None
    has_all_rows: bool = False

    @property
    def retention_ms(self) -> int:
        return self.holdings.trim_ms if self.layout is None else self.layout.retention_ms


@dataclasses.dataclass(frozen=True, slots=True)
class _Pass:
    """The result of a pass over the rows: where it stopped, the markings it covered, and whether rows remain."""

    cursor: Cursor
    markings: list[Marking]
    has_more: bool


class _Round:
    """One round of the check, which loads the saved progress, looks up rows and saves the new progress."""

    def __init__(self, check: LossCheck, suspects: Mapping[str, datetime], may_continue: Callable[[], bool]) -> None:
        self._check = check
        self._verifier = check.verifier
        self._suspects = suspects
        self._may_continue = may_continue
        self._progress = check.store.read()
        self._layouts = check.layouts.all()
        self._shard_counts = {name: layout.shards for name, layout in self._layouts.items()}
        self._states = dict(self._progress.shards)
        self._shards: dict[str, _Shard] = {}
        self._queried: set[str] = set()
        self._repair = check.make_repair()
        self._suspects_loss = False

    def run(self, at_once: bool, skips_dormant: bool) -> bool:
        """Run the round. Return True if another round should follow immediately because rows remain."""
        old = self._progress
        prefix = self._check.prefixes.own
        declared = (key for name, layout in self._layouts.items() for key in stream_keys(prefix, name, layout.shards))
        skipped = shards_to_skip(old.shards, next(self._check.round_numbers)) if skips_dormant else set()
        skipped = {key for key, now in self._verifier.groups(skipped).items() if is_unchanged(old.shards[key], now)}
        self._begin({*old.shards, *declared}.difference(skipped).union(self._suspects))
        if skipped and any(shard.cause for shard in self._shards.values()):
            self._begin(skipped - self._queried)
        if self.redis_is_unavailable():
            return False
        at_once = at_once or any(shard.cause for shard in self._shards.values())
        self._search()
        sent = self._check.sent
        looked_up = self._check.looked_up
        # For example, at 12:03:00 the first pass covers rows marked up to 12:02:59, and the second up to 12:00:00.
        first_until = old.now if at_once else old.now - _TYPICAL_MARK_COMMIT_LAG
        first = self._run_pass(old.checked, first_until, sent)
        second_until = min(first.cursor.at, old.now - MAX_MARK_COMMIT_LAG)
        second = self._run_pass(old.rechecked, second_until, looked_up)
        more_rows_wait = first.has_more or second.has_more
        self._search()
        if self.redis_is_unavailable():
            return False
        for shard in self._shards.values():
            self._end(shard, caught_up=not more_rows_wait)
        self._defer_writes()
        new = dataclasses.replace(old, checked=first.cursor, rechecked=second.cursor, shards=self._states)
        if not self._check.store.save(old, new):
            return False
        self._check.first_entries |= {key: shard.holdings.first for key, shard in self._shards.items()}
        sent.forget(first.cursor)
        looked_up.forget(second.cursor)
        if not self._suspects_loss:
            for marking in first.markings:
                looked_up.add(marking)
        return more_rows_wait

    @functools.cached_property
    def _resharded(self) -> dict[str, int]:
        return self._check.layouts.resharded()

    def redis_is_unavailable(self) -> bool:
        return bool(self._queried) and all(shard.failed for shard in self._shards.values())

    def _begin(self, keys: Collection[str]) -> None:
        """Check the epochs and witnesses of these shards, skipping any that belong to another deployment."""
        keys = self._check.prefixes.without_owner(keys)
        self._queried.update(keys)
        states = {key: self._states.get(key, ShardState()) for key in keys}
        layouts = {key: self._layouts.get(logical_stream(key)) for key in keys}
        epochs = self._verifier.epochs(states, {key: each.trim_ms for key, each in layouts.items() if each})
        wanted = {key: (epoch, states[key].witnesses) for key, (epoch, _) in epochs.items()}
        described = self._verifier.look_up(wanted, describe=True, shards=self._shard_counts)
        for key, found in self._with_bookmarks(described, states).items():
            epoch, cause = epochs[key]
            self._begin_shard(key, saved=states[key], epoch=epoch, cause=cause, found=found)
        if any(shard.cause for shard in self._shards.values()):
            self._check.on_epoch()

    def _with_bookmarks(self, described: Mapping[str, Lookup], saved: Mapping[str, ShardState]) -> dict[str, Lookup]:
        """Rewind each group's ``needs`` to its committed offset, since the database may have lost acknowledged work."""
        moved = {
            key: holdings
            for key, found in described.items()
            if (holdings := found.holdings) and holdings.needs and holdings.needs != saved[key].needs
        }
        groups = {name for holdings in moved.values() for name in holdings.needs or ()}
        bookmarks = self._check.bookmarks(moved, groups) if moved else {}
        corrected = dict(described)
        for key, holdings in moved.items():
            corrected[key] = described[key]._replace(holdings=holdings.rewound_to(bookmarks[key]))
        return corrected

    def _begin_shard(self, key: str, *, saved: ShardState, epoch: str, cause: str, found: Lookup) -> None:
        assert found.holdings is not None
        stream = logical_stream(key)
        in_new_epoch = saved.epoch not in ("", epoch)
        shard = _Shard(
            key=key,
            state=dataclasses.replace(saved, epoch=epoch, witness=found.newest),
            holdings=found.holdings,
            layout=self._layouts.get(stream),
            cause=cause if in_new_epoch else "",
            is_known=bool(saved.kept_from or found.holdings.trim_ms),
        )
        self._shards[key] = shard
        is_outdated = in_new_epoch and self._has_other_shard_count(shard)
        if is_outdated or rules.needs_search(saved, found.states) or key in self._suspects:
            self._plan_search(shard, self._suspects.get(key, datetime.max))
        # Planning the search may have advanced given_up_until past entries that expired since the last save.
        bounded = dataclasses.replace(saved, given_up_until=shard.state.given_up_until)
        expired = rules.expired_below(shard.holdings, shard.retention_ms)
        shard.possibly_lost = rules.possibly_lost(bounded, found.states, expired)
        if in_new_epoch:
            shard.state = dataclasses.replace(shard.state, doubted_at=self._progress.now)
            shard.state = rules.with_expired_witness(shard.state, saved.witness, found.states, expired)
            self._recreate_groups(shard)

    def _has_other_shard_count(self, shard: _Shard) -> bool:
        if shard.layout is None:
            return False
        was_resharded = logical_stream(shard.key) in self._resharded
        return rules.has_other_shard_count(shard.holdings, shard.layout.shards, was_resharded=was_resharded)

    def _plan_search(self, shard: _Shard, at_least_from: datetime) -> None:
        self._suspects_loss = True
        shard.state = rules.before_search(shard.state, shard.holdings, shard.retention_ms)
        start = rules.search_start(shard.state, shard.holdings, self._progress.now)
        shard.search_from = min(start, self._progress.checked.at, at_least_from)

    def _recreate_groups(self, shard: _Shard) -> None:
        """Recreate lost consumer groups. A missing group would not protect its entries from trimming."""
        for name in sorted(shard.state.groups.difference(shard.holdings.needs or ())):
            error = self._verifier.create_group(shard.key, name)
            if error:
                about = {"stream_key": shard.key, "group": name, "error": error}
                _log.warning("could not create a consumer group that Redis has lost", extra=about)

    def _run_pass(self, cursor: Cursor, until: datetime, known: KnownMarkings) -> _Pass:
        """Verify the rows after ``cursor``."""
        passed: list[Marking] = []
        for number, markings in enumerate(self._steps(cursor, until, known), 1):
            for marking in markings:
                if passed and passed[-1].at == marking.at:
                    passed[-1] = passed[-1].joined(marking)
                else:
                    passed.append(marking)
            cursor = passed[-1].cursor
            if number == _MAX_PAGES_PER_ROUND or not self._may_continue():
                return _Pass(cursor, passed, has_more=True)
        return _Pass(cursor, passed, has_more=False)

    def _steps(self, cursor: Cursor, until: datetime, known: KnownMarkings) -> Iterator[list[Marking]]:
        """Verify cached markings by their samples and others row by row. Yield each step's markings, in order."""
        if not known:
            yield from self._look_up_rows(cursor, until)
            return
        for page in self._check.store.markings(cursor, until):
            proven = self._proven(page, known)
            for is_proven, group in itertools.groupby(page, proven.__contains__):
                markings = list(group)
                if is_proven:
                    yield markings
                else:
                    yield from self._look_up_rows(cursor, markings[-1].at)
                cursor = markings[-1].cursor

    def _proven(self, markings: Iterable[Marking], known: KnownMarkings) -> set[Marking]:
        samples_of = {}
        for marking in markings:
            samples = known.samples(marking)
            if samples is not None:
                samples_of[marking] = samples
        rows = [row for samples in samples_of.values() for row in samples]
        found = {row for row, state in self._entry_states(self._healthy_shards(rows), rows) if not state.may_be_lost}
        return {marking for marking, samples in samples_of.items() if found.issuperset(samples)}

    def _look_up_rows(self, cursor: Cursor, until: datetime) -> Iterator[list[Marking]]:
        for page in self._check.store.published(cursor, until):
            healthy = self._healthy_shards(page)
            for key, absent in self._absent(healthy, page).items():
                owed = [row.cursor.at for row, _ in absent if self._owes(row)]
                if owed:
                    self._plan_search(healthy[key], min(owed))
            by_time = itertools.groupby(page, lambda row: row.marked_at)
            yield [Marking.of(datetime.fromisoformat(at), [row.id for row in rows]) for at, rows in by_time]

    def _healthy_shards(self, rows: Iterable[PublishedEntry]) -> dict[str, _Shard]:
        """Add the rows' shards to the round if necessary, and return the shards that aren't due for a search.

        Shards that are left out will be searched, in this round or a later one.
        """
        keys = {row.stream_key for row in rows}
        if keys - self._queried:
            self._begin(keys - self._queried)
        for key in keys - self._shards.keys():
            self._leave_unverified(key)
        return {key: shard for key, shard in self._shards.items() if shard.search_from is None}

    def _search(self) -> None:
        """Look up all required rows in the shards that are due for a search, and repair the missing ones."""
        shards = {key: shard for key, shard in self._shards.items() if shard.search_from and not shard.failed}
        if not shards:
            return
        starts: dict[str, datetime] = {}
        for shard in shards.values():
            assert shard.search_from is not None
            stream = logical_stream(shard.key)
            starts[stream] = min(shard.search_from, starts.get(stream, datetime.max))
        now = self._progress.now
        surely_fits = functools.cache(lambda stream: self._repair.surely_fits(stream, starts[stream], now))
        may_go_on = True
        for page in self._check.store.published_in(starts, now, _SEARCH_PAGE_ROWS):
            # If the whole loss is sure to fit the budget, resend the rows found so far before the search ends.
            self._requeue(filter(surely_fits, self._repair.streams_to_requeue()), shards.values())
            self._search_page(shards, page)
            may_go_on = self._continue_or_fail(shards.values())
            if all(shard.failed for shard in shards.values()):
                break
        # Don't resend after losing the lease: the Redis that was searched may no longer be the current one.
        if may_go_on:
            self._requeue(self._repair.streams_to_requeue(), shards.values())
        for shard in shards.values():
            shard.search_from = None
            self._report(shard)

    def _requeue(self, streams: Iterable[str], searched: Iterable[_Shard]) -> None:
        for _ in self._repair.requeue(streams):
            if not self._continue_or_fail(searched):
                break

    def _search_page(self, shards: Mapping[str, _Shard], page: Sequence[PublishedEntry]) -> None:
        rows = [row for row in page if row.stream_key in shards and self._owes(row)]
        lost = self._absent(shards, rows)
        for key, missing in lost.items():
            shard = shards[key]
            for some in batched(missing, PAGE):
                self._repair.add_missing(
                    key, some, shard.state, shard.holdings, knows_shard=shard.is_known, now=self._progress.now
                )
        _update_has_all_rows(shards, page, {row.id for missing in lost.values() for row, _ in missing})

    def _continue_or_fail(self, searched: Iterable[_Shard]) -> bool:
        """Return whether the search may continue. If not, flag the shards so that a later round searches them again."""
        if self._may_continue():
            return True
        for shard in searched:
            shard.failed = True
        return False

    def _absent(self, shards: Mapping[str, _Shard], rows: Iterable[PublishedEntry]) -> dict[str, _Found]:
        """Return the rows whose entries may have been lost, grouped by shard."""
        missing: dict[str, _Found] = {}
        for row, state in self._entry_states(shards, rows):
            if state.may_be_lost:
                missing.setdefault(row.stream_key, []).append((row, state))
        return missing

    def _entry_states(self, shards: Mapping[str, _Shard], rows: Iterable[PublishedEntry]) -> _Found:
        """Look up the state of each row's entry. Omit rows whose shard has failed or isn't in ``shards``."""
        waiting: dict[str, list[PublishedEntry]] = {}
        for row in rows:
            if row.entry_id and row.stream_key in shards:
                waiting.setdefault(row.stream_key, []).append(row)
        found: dict[str, _Found] = {}
        while True:
            asked = {
                key: left[:MAX_ENTRIES_PER_CALL] for key, left in waiting.items() if left and not shards[key].failed
            }
            if not asked:
                return [pair for key, pairs in found.items() if not shards[key].failed for pair in pairs]
            for key, states in self._look_up(asked).items():
                found.setdefault(key, []).extend(zip(asked[key], states, strict=True))
            waiting = {key: left[MAX_ENTRIES_PER_CALL:] for key, left in waiting.items()}

    def _look_up(self, rows: Mapping[str, Sequence[PublishedEntry]]) -> dict[str, list[EntryState]]:
        """Look up rows together with the previous lookup's witness, so that no loss between the two is missed."""
        states = {key: self._shards[key].state for key in rows}
        answers = self._verifier.look_up(
            {key: (state.epoch, [*rows[key], *state.witnesses]) for key, state in states.items()},
            shards=self._shard_counts,
        )
        of_rows = {}
        for key, state in states.items():
            found = answers.get(key)
            count = len(rows[key])
            if found is None or any(witness.may_be_lost for witness in found.states[count:]):
                self._shards[key].failed = True
            else:
                self._shards[key].state = dataclasses.replace(state, witness=found.newest)
                of_rows[key] = found.states[:count]
        return of_rows

    def _owes(self, row: PublishedEntry) -> bool:
        return self._shards[row.stream_key].state.owes(row, self._progress.checked)

    def _report(self, shard: _Shard) -> None:
        if shard.possibly_lost and not shard.failed:
            self._report_deleted_rows(shard, shard.possibly_lost)
        loss = self._repair.end(shard.key)
        if loss is None:
            return
        about = {"stream_key": shard.key}
        shard.state = dataclasses.replace(shard.state, doubted_at=self._progress.now)
        if loss.sent_again:
            _log.info("Redis lost events; sending them again", extra={**about, "events": loss.sent_again})
        if loss.left_since is not None:
            self._check.losses.open(shard.key, loss.left_since - rules.CLOCK_MARGIN, loss.why_left)
            _log.error(
                "Redis lost events that are not sent again automatically; run 'zzol-relay republish'",
                extra={**about, "reason": loss.why_left},
            )
            # Stop requiring the lost entries. New events in their channels are blocked until this state is saved.
            shard.state = shard.state.leaving_out(loss.oldest, loss.newest)
        epoch = shard.state.epoch
        cause = shard.cause
        if not cause:
            epoch, cause = self._verifier.announce_loss(shard.key, loss.newest) or (epoch, "other")
        if cause == "restart":
            cause = "behind"
        self._check.report_loss(shard.key, epoch, cause)

    def _report_deleted_rows(self, shard: _Shard, loss: rules.EntryRange) -> None:
        """Alert the operator if the loss includes events whose rows were already deleted from the outbox."""
        shard.possibly_lost = None
        holdings = shard.holdings
        young = rules.part_with_rows(loss, holdings, self._repair.row_retention(shard.key))
        if young is None:
            return
        has_survivors = self._verifier.has_any(shard.key, young.oldest, young.newest)
        if has_survivors:
            return
        if not shard.has_all_rows:
            if has_survivors is None:
                # Redis didn't answer, so leave the decision to the next round.
                shard.failed = True
                return
            since = max(self._progress.now - holdings.age_of(loss.oldest), BEGINNING)
            why = f"the stream held events that are {OLDER_THAN_OUTBOX} them (those are gone for good)"
            self._check.losses.open(shard.key, since, why)
            _log.error("Redis lost events that the outbox does not have any more", extra={"stream_key": shard.key})
        shard.state = rules.without_deleted_rows(shard.state, holdings, loss, has_all_rows=shard.has_all_rows)

    def _end(self, shard: _Shard, *, caught_up: bool) -> None:
        if shard.failed:
            self._leave_unverified(shard.key)
            return
        self._states[shard.key] = rules.after_round(
            shard.state,
            shard.holdings,
            shard.retention_ms,
            self._progress.now,
            in_new_epoch=bool(shard.cause),
            caught_up=caught_up,
        )

    def _defer_writes(self) -> None:
        """Skip saving a shard if its only change is a small advance of ``kept_from`` over a range with no entries.

        ``kept_from`` advances with the clock, so every round would otherwise write every shard's row. Rounding it down
        wouldn't work: the shard would be required to hold entries that Redis has trimmed, and a repair would resend
        them.
        """
        saved = self._progress.shards
        ranges = {}
        for key, shard in self._shards.items():
            may_be_trimmed = shard.holdings.first != self._check.first_entries.get(key)
            if may_be_trimmed or key not in saved:
                continue
            passed = rules.deferrable_range(saved[key], self._states[key])
            if passed is not None:
                ranges[key] = passed
        if ranges:
            for key in self._verifier.without_entries(ranges):
                self._states[key] = saved[key]

    def _leave_unverified(self, key: str) -> None:
        self._suspects_loss = True
        self._states[key] = rules.unverified(self._states.get(key, ShardState()))


def _update_has_all_rows(
    shards: Mapping[str, _Shard], page: Iterable[PublishedEntry], missing: Collection[int]
) -> None:
    """Set ``has_all_rows`` on each shard for which this page proves that the outbox still covers the whole loss."""
    for row in page:
        shard = shards.get(row.stream_key)
        if shard is None or shard.possibly_lost is None:
            continue
        if rules.shows_start_of_loss(shard.state, shard.possibly_lost, row.entry_id, is_missing=row.id in missing):
            shard.has_all_rows = True
