"""Notices every recorded event that Redis has lost, whichever process sent it. The process that polls runs this.

It looks up each published row in Redis. With the same script it checks the shard's witness and takes a new one: the
newest entry. Redis loses the end of a stream, so a loss includes the witness or a row that is still to be looked up.
Then all rows of that shard are searched, and ``repair`` gets the missing ones.

Markings can commit late, so it passes each row a second time, when none can any more. Two shortcuts keep this cheap,
and both go by what the database says was marked:

- If this process has sent a whole batch, the last entry of each call of the script stands for the others.
- The second pass skips the markings that have the same rows as in the first.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.log import get_logger
from zzol_relay.core.shard_state import (
    BEGINNING,
    UNVERIFIED,
    Cursor,
    Holdings,
    PublishedEntry,
    ShardState,
    behind,
    later,
)
from zzol_relay.database.app.layouts import Layout, LayoutStore
from zzol_relay.database.outbox.losses.reports import LossStore
from zzol_relay.database.outbox.losses.verification import PAGE, SLOWEST_MARKING, Marking, VerificationStore
from zzol_relay.outbox.delivery import DeliveryResult
from zzol_relay.outbox.losses.known_markings import KnownMarkings
from zzol_relay.outbox.losses.repair import Repair
from zzol_relay.streams.keys import logical_stream, stream_keys
from zzol_relay.streams.outbox.verification import AT_ONCE, Verifier

__all__ = ["LossCheck"]

_log = get_logger("zzol_relay.loss_check")

_USUAL_MARKING = timedelta(seconds=1)
"""Younger rows wait for the next round, because markings from before them may not have committed yet."""
_PAGES = 20
"""A round saves its progress after so many pages of new rows or markings."""
_SEARCH_PAGE = 4 * PAGE
"""Rows in one step of a search. Each shard with a loss among them takes queries and a commit of its own."""
_LEAST_SAVING = 20
"""A batch is noted if that saves so many lookups. Noting it takes a query."""
_CLOCK_STEP = timedelta(minutes=1)
"""A search begins this much earlier than it has to, in case a clock was corrected."""
_GRACE_MS = 60_000
"""Lost events are sent again for this long after their retention, so that live readers get them after an outage."""


@dataclasses.dataclass
class LossCheck:
    """``make_repair`` begins the repair of a loss. ``on_epoch`` is called when a shard is in a new epoch.

    Two checks at the same time are safe: only one saves its progress, and a row is made pending only once.
    """

    store: VerificationStore
    layouts: LayoutStore
    losses: LossStore
    verifier: Verifier
    key_prefix: str
    make_repair: Callable[[], Repair]
    report_loss: Callable[[str, str, str], None]
    on_epoch: Callable[[], None]

    def __post_init__(self) -> None:
        self._turn = threading.Lock()
        self._suspects: dict[str, datetime] = {}
        self.sent = KnownMarkings()
        """The batches of this process's poller, for the first pass."""
        self.looked_up = KnownMarkings()
        """What the first pass has found in Redis. The saved witnesses stand for it."""

    def note_batch(self, batch: DeliveryResult) -> None:
        """This process has just marked all published rows of the batch. Any thread may call this."""
        if len(batch.published) - len(batch.proof) < _LEAST_SAVING:
            return
        if at := self.store.marked_at(*batch.proof[0][:2]):
            proof = [
                PublishedEntry(id_, key, entry_id, event_id.hex[20:], str(at))
                for id_, entry_id, event_id, key in batch.proof
            ]
            self.sent.add(Marking.of(at, [row[0] for row in batch.published]), proof)

    def suspect(self, row: PublishedEntry) -> None:
        """Make the next round search the shard of this row, which is missing. Any thread may call this."""
        self._suspects[row.stream_key] = min(row.cursor.at, self._suspects.get(row.stream_key, datetime.max))

    def run_once(self, may_continue: Callable[[], bool] = lambda: True, *, at_once: bool = False) -> None:
        """Check all shards. With ``at_once`` that includes the rows that were marked in the last second.

        ``may_continue`` is asked after each page. Raises if the database fails.
        """
        with self._turn:
            more = True
            while more and may_continue():
                suspects, self._suspects = self._suspects, {}
                more = _Round(self, dict(suspects), may_continue).run(at_once)


@dataclasses.dataclass(slots=True)
class _Shard:
    """A shard during one round. ``cause`` says why it is in a new epoch, if it is.

    ``search_from`` is set while its rows have to be searched for lost events. ``failed``: Redis has not answered for
    it, or has lost entries during this round, so the next one must search it. ``may_lack`` are the first and the
    last entry that it may have lost. ``has_all_rows``: the search has found a row that shows where the loss begins.
    """

    key: str
    state: ShardState
    holdings: Holdings
    layout: Layout | None
    cause: str
    is_known: bool
    search_from: datetime | None = None
    failed: bool = False
    may_lack: tuple[str, str] | None = None
    has_all_rows: bool = False

    @property
    def retention_ms(self) -> int:
        return self.holdings.trim_ms if self.layout is None else self.layout.retention_ms


class _Round:
    """Begins with the progress in the database, looks up rows, and saves the new progress."""

    def __init__(self, check: LossCheck, suspects: Mapping[str, datetime], may_continue: Callable[[], bool]) -> None:
        self._check = check
        self._verifier = check.verifier
        self._suspects = suspects
        self._may_continue = may_continue
        self._progress = check.store.read()
        self._layouts = check.layouts.all()
        self._states = dict(self._progress.shards)
        self._shards: dict[str, _Shard] = {}
        self._asked: set[str] = set()
        self._repair = check.make_repair()
        self._is_in_doubt = False

    def run(self, at_once: bool) -> bool:
        """Returns whether more rows wait."""
        old, prefix = self._progress, self._check.key_prefix
        declared = (key for name, layout in self._layouts.items() for key in stream_keys(prefix, name, layout.shards))
        self._begin({*old.shards, *declared, *self._suspects})
        if self._redis_is_away():
            return False
        at_once = at_once or any(shard.cause for shard in self._shards.values())
        self._search()
        sent, looked_up = self._check.sent, self._check.looked_up
        checked, passed, more = self._follow(old.checked, old.now if at_once else old.now - _USUAL_MARKING, sent)
        rechecked, _, more_again = self._follow(old.rechecked, min(checked.at, old.now - SLOWEST_MARKING), looked_up)
        self._search()
        if self._redis_is_away():
            return False
        for shard in self._shards.values():
            self._end(shard, caught_up=not (more or more_again))
        new = dataclasses.replace(old, checked=checked, rechecked=rechecked, shards=self._states)
        if not self._check.store.save(old, new):
            return False
        sent.forget(checked)
        looked_up.forget(rechecked)
        for marking in () if self._is_in_doubt else passed:
            looked_up.add(marking)
        return more or more_again

    def _redis_is_away(self) -> bool:
        return bool(self._asked) and all(shard.failed for shard in self._shards.values())

    def _begin(self, keys: Collection[str]) -> None:
        """Find out whether these shards are still what they were."""
        self._asked.update(keys)
        states = {key: self._states.get(key, ShardState()) for key in keys}
        layouts = {key: self._layouts.get(logical_stream(key)) for key in keys}
        epochs = self._verifier.epochs(states, {key: each.trim_ms for key, each in layouts.items() if each})
        wanted = {key: (epoch, states[key].witnesses) for key, (epoch, _) in epochs.items()}
        for key, found in self._verifier.look_up(wanted, describe=True).items():
            assert found.holdings is not None
            (epoch, cause), state, layout = epochs[key], states[key], layouts[key]
            shard = self._shards[key] = _Shard(
                key,
                dataclasses.replace(state, epoch=epoch, witness=found.newest),
                found.holdings,
                layout,
                cause if state.epoch not in ("", epoch) else "",
                is_known=bool(state.kept_from or found.holdings.trim_ms),
            )
            if found.letters.strip("PT") or state.witness.mark == UNVERIFIED.mark or key in self._suspects:
                self._plan_search(shard, self._suspects.get(key, datetime.max))
            owed = later(state.kept_from, shard.state.given_up_until), state.witness.entry_id
            if found.letters == "A" and state.kept_from and later(*owed) == owed[1]:
                shard.may_lack = owed
            if shard.cause:
                shard.state = dataclasses.replace(shard.state, doubted_at=self._progress.now)
                self._bring_groups_back(shard)
        if any(shard.cause for shard in self._shards.values()):
            self._check.on_epoch()

    def _plan_search(self, shard: _Shard, at_least_from: datetime) -> None:
        self._is_in_doubt = True
        state, now_ms = shard.state, shard.holdings.now_ms
        if not state.kept_from:
            looks_back = shard.retention_ms or SLOWEST_MARKING // timedelta(milliseconds=1)
            state = dataclasses.replace(state, kept_from=f"{max(0, now_ms - looks_back)}-0")
        if shard.holdings.trim_ms and not state.groups:
            expired = f"{max(0, now_ms - shard.holdings.trim_ms - _GRACE_MS)}-0"
            state = dataclasses.replace(state, given_up_until=later(state.given_up_until, expired))
        shard.state = state
        # A row is marked after its entry was added. Each clock only measures how long ago that was.
        age = timedelta(milliseconds=now_ms - entry_order(later(state.kept_from, state.given_up_until))[0])
        since = max(self._progress.now - age - _CLOCK_STEP, BEGINNING)
        shard.search_from = min(since, self._progress.checked.at, at_least_from)

    def _bring_groups_back(self, shard: _Shard) -> None:
        """A group that is missing would not keep the entries that it needs from being trimmed."""
        for name in sorted(shard.state.groups - (shard.holdings.groups or frozenset())):
            if error := self._verifier.create_group(shard.key, name):
                about = {"stream_key": shard.key, "group": name, "error": error}
                _log.warning("could not create a consumer group that Redis has lost", extra=about)

    def _follow(self, cursor: Cursor, until: datetime, known: KnownMarkings) -> tuple[Cursor, list[Marking], bool]:
        """Pass the rows behind ``cursor``. Returns the new cursor, their markings, and whether more rows wait."""
        passed: list[Marking] = []
        for number, markings in enumerate(self._steps(cursor, until, known), 1):
            for marking in markings:
                if passed and passed[-1].at == marking.at:
                    passed[-1] = passed[-1].joined(marking)
                else:
                    passed.append(marking)
            cursor = passed[-1].cursor
            if number == _PAGES or not self._may_continue():
                return cursor, passed, True
        return cursor, passed, False

    def _steps(self, cursor: Cursor, until: datetime, known: KnownMarkings) -> Iterator[list[Marking]]:
        """Prove known markings, and look up the rows of all others. Yields what each step has passed, in order."""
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
        proofs = {marking: proof for marking in markings if (proof := known.proof(marking)) is not None}
        rows = [row for proof in proofs.values() for row in proof]
        found = {row for row, letter in self._letters(self._sound_shards(rows), rows) if letter in "PT"}
        return {marking for marking, proof in proofs.items() if found.issuperset(proof)}

    def _look_up_rows(self, cursor: Cursor, until: datetime) -> Iterator[list[Marking]]:
        for page in self._check.store.published(cursor, until):
            sound = self._sound_shards(page)
            for key, absent in self._absent(sound, page).items():
                if owed := [row.cursor.at for row, _ in absent if self._owes(row)]:
                    self._plan_search(sound[key], min(owed))
            by_time = itertools.groupby(page, lambda row: row.marked_at)
            yield [Marking.of(datetime.fromisoformat(at), [row.id for row in rows]) for at, rows in by_time]

    def _sound_shards(self, rows: Iterable[PublishedEntry]) -> dict[str, _Shard]:
        """The shards in which these rows can be looked up. The others are searched, now or in a later round."""
        keys = {row.stream_key for row in rows}
        if keys - self._asked:
            self._begin(keys - self._asked)
        for key in keys - self._shards.keys():
            self._leave_unverified(key)
        return {key: shard for key, shard in self._shards.items() if shard.search_from is None}

    def _search(self) -> None:
        """Look up all rows that the suspect shards have to hold, and repair what is missing."""
        shards = {key: shard for key, shard in self._shards.items() if shard.search_from and not shard.failed}
        if not shards:
            return
        since = Cursor(min(shard.search_from or datetime.max for shard in shards.values()))
        for page in self._check.store.published(since, self._progress.now, _SEARCH_PAGE):
            rows = [row for row in page if row.stream_key in shards and self._owes(row)]
            lost = self._absent(shards, rows)
            for key, missing in lost.items():
                for start in range(0, len(missing), PAGE):
                    self._repair.take(key, missing[start : start + PAGE], knows_shard=shards[key].is_known)
            _bound_losses(shards, page, {row.id for missing in lost.values() for row, _ in missing})
            if not self._may_continue():
                for shard in shards.values():
                    shard.failed = True
            if all(shard.failed for shard in shards.values()):
                break
        for shard in shards.values():
            shard.search_from = None
            self._report(shard)

    def _absent(
        self, shards: Mapping[str, _Shard], rows: Iterable[PublishedEntry]
    ) -> dict[str, list[tuple[PublishedEntry, bool]]]:
        """By shard, those of the rows that it lacks, each with whether it may have been trimmed."""
        missing: dict[str, list[tuple[PublishedEntry, bool]]] = {}
        for row, letter in self._letters(shards, rows):
            if letter not in "PT":
                missing.setdefault(row.stream_key, []).append((row, letter == "O"))
        return missing

    def _letters(
        self, shards: Mapping[str, _Shard], rows: Iterable[PublishedEntry]
    ) -> list[tuple[PublishedEntry, str]]:
        """The rows with their letters of ``verify_entries.lua``, except those of other shards and of failed ones."""
        waiting: dict[str, list[PublishedEntry]] = {}
        for row in rows:
            if row.entry_id and row.stream_key in shards:
                waiting.setdefault(row.stream_key, []).append(row)
        found: dict[str, list[tuple[PublishedEntry, str]]] = {}
        while waiting := {key: left for key, left in waiting.items() if left and not shards[key].failed}:
            asked = {key: left[:AT_ONCE] for key, left in waiting.items()}
            for key, letters in self._look_up(asked).items():
                found.setdefault(key, []).extend(zip(asked[key], letters, strict=True))
            waiting = {key: left[AT_ONCE:] for key, left in waiting.items()}
        return [pair for key, pairs in found.items() if not shards[key].failed for pair in pairs]

    def _look_up(self, rows: Mapping[str, Sequence[PublishedEntry]]) -> dict[str, str]:
        """Each lookup checks the witness of the one before it, so that no loss fits between the two."""
        states = {key: self._shards[key].state for key in rows}
        answers = self._verifier.look_up({key: (s.epoch, [*rows[key], *s.witnesses]) for key, s in states.items()})
        letters = {}
        for key, state in states.items():
            found, count = answers.get(key), len(rows[key])
            if found is None or found.letters[count:].strip("PT"):
                self._shards[key].failed = True
            else:
                self._shards[key].state = dataclasses.replace(state, witness=found.newest)
                letters[key] = found.letters[:count]
        return letters

    def _owes(self, row: PublishedEntry) -> bool:
        return self._shards[row.stream_key].state.owes(row, self._progress.checked)

    def _report(self, shard: _Shard) -> None:
        if shard.may_lack and not shard.failed:
            self._report_deleted_rows(shard, *shard.may_lack)
        loss = self._repair.end(shard.key)
        if loss is None:
            return
        about = {"stream_key": shard.key}
        shard.state = dataclasses.replace(shard.state, doubted_at=self._progress.now)
        if loss.sent_again:
            _log.warning("Redis lost events; sending them again", extra={**about, "events": loss.sent_again})
        if loss.left_since is not None:
            self._check.losses.open(shard.key, loss.left_since - _CLOCK_STEP, loss.why_left)
            _log.error(
                "Redis lost events that are not sent again automatically; run 'zzol-relay republish'",
                extra={**about, "reason": loss.why_left},
            )
            # New events of their channels wait for them until this is saved.
            shard.state = shard.state.without(loss.oldest, loss.newest)
        epoch, cause = shard.state.epoch, shard.cause
        if not cause:
            epoch, cause = self._verifier.announce_loss(shard.key, loss.newest) or (epoch, "other")
        self._check.report_loss(shard.key, epoch, "behind" if cause == "restart" else cause)

    def _report_deleted_rows(self, shard: _Shard, oldest: str, newest: str) -> None:
        """Alert the operator if the loss reaches back further than the outbox does."""
        holdings, shard.may_lack = shard.holdings, None
        age = timedelta(milliseconds=holdings.now_ms - entry_order(oldest)[0])
        kept = self._repair.rows_are_kept(shard.key)
        # The loss begins behind the newest entry that has survived.
        young = min(f"{max(0, holdings.now_ms - kept // timedelta(milliseconds=1))}-0", newest, key=entry_order)
        if age <= kept or self._verifier.has_any(shard.key, young, newest):
            return
        if not shard.has_all_rows:
            why = "the stream held events that are older than the outbox keeps them (those are gone for good)"
            self._check.losses.open(shard.key, max(self._progress.now - age, BEGINNING), why)
            _log.error("Redis lost events that the outbox does not have any more", extra={"stream_key": shard.key})
        if not shard.has_all_rows or entry_order(holdings.first or behind(newest)) > entry_order(newest):
            # No row has such an old entry any more, so the next loss does not reach back that far.
            searched = f"{holdings.now_ms - SLOWEST_MARKING // timedelta(milliseconds=1)}-0"
            shard.state = dataclasses.replace(shard.state, given_up_until=later(shard.state.given_up_until, searched))

    def _end(self, shard: _Shard, *, caught_up: bool) -> None:
        state = shard.state
        if shard.failed:
            self._leave_unverified(shard.key)
            return
        if not shard.cause and shard.holdings.groups is not None:
            state = dataclasses.replace(state, groups=shard.holdings.groups)
        # A lost row whose marking commits late is found at its second lookup. It has to be owed until then.
        if state.doubted_at is not None and caught_up and self._progress.now - state.doubted_at > SLOWEST_MARKING:
            # What nobody needed was not sent again. It stays lost if a new group begins further back.
            given_up = later(state.given_up_until, state.kept_from)
            state = dataclasses.replace(state, given_up_until=given_up, doubted_at=None)
        if state.doubted_at is None:
            state = dataclasses.replace(state, kept_from=shard.holdings.kept_from(shard.retention_ms, state.kept_from))
        if caught_up and state.kept_from and not shard.cause and (needed := _oldest_needed(shard)):
            state = dataclasses.replace(state, kept_from=later(state.kept_from, needed))
        self._states[shard.key] = state

    def _leave_unverified(self, key: str) -> None:
        self._is_in_doubt = True
        state = self._states.get(key, ShardState())
        # The witness's id still says how far a loss reaches.
        witness = UNVERIFIED._replace(entry_id=state.witness.entry_id or UNVERIFIED.entry_id)
        self._states[key] = dataclasses.replace(state, witness=witness)


def _oldest_needed(shard: _Shard) -> str:
    """A bound for ``kept_from`` that follows the shard's entries, also while it is in doubt; '' if it has none.

    Without it, the next loss would seem to reach back to a time from which the shard had no entry. The bound stays
    clear of the rows that still await their second lookup.
    """
    holdings = shard.holdings
    if not holdings.first:
        return ""
    looked_up = f"{holdings.now_ms - 2 * SLOWEST_MARKING // timedelta(milliseconds=1)}-0"
    needed = holdings.kept_from(shard.retention_ms, shard.state.kept_from)
    return min(later(holdings.first, needed), looked_up, key=entry_order)


def _bound_losses(shards: Mapping[str, _Shard], page: Iterable[PublishedEntry], missing: Collection[int]) -> None:
    """The cleanup deletes the oldest rows first. So if a row from before the loss is left, all lost ones are."""
    for row in page:
        shard = shards.get(row.stream_key)
        if shard and shard.may_lack and row.entry_id and not shard.state.leaves_out(row.entry_id):
            first, last = shard.may_lack
            if row.entry_id == first or (row.id not in missing and later(row.entry_id, last) == last):
                shard.has_all_rows = True
