"""Load one projection shard's states, keep them up to date, and save their snapshots.

See the package docstring for the lifecycle diagram. A *gap* is a range of entries that were trimmed before this process
read them. When it finds a gap, the process stops applying entries and reloads the shard. Resharding also causes a
reload, because ``reshard`` moves the saved states between shards.

A saved state that can't be decoded is *quarantined*. Any process that holds the shard can save snapshots
and fire timers, but the others wait briefly so that the lease owner normally goes first.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Generic, TypeVar

import msgspec

from zzol_relay.base.background.loops import LoopHealth
from zzol_relay.base.background.tasks import LoopLocal, wait_for_event
from zzol_relay.base.errors import BrokerUnavailableError, ConfigurationError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import key_among, stream_keys
from zzol_relay.base.telemetry import EntriesMissed, ListenerFailed, LoopFailed, Observer
from zzol_relay.projections.basis import Basis, after_gap, after_loss, furthest, initial_basis
from zzol_relay.projections.gaps import MissedEntries
from zzol_relay.projections.lost_states import Load, LostStates
from zzol_relay.projections.redis.store import Header, Lease, Page, ProjectionStore, SnapshotMetadata
from zzol_relay.projections.state_type import InvalidState, StateType, is_other_type
from zzol_relay.projections.states import Apply, Change, States
from zzol_relay.projections.timers import Timer, Timers
from zzol_relay.recovery.losses.shard_state import later
from zzol_relay.recovery.losses.sql.trimmed_rows import TrimmedRows
from zzol_relay.subscriptions.seen_events import SeenEvents
from zzol_relay.subscriptions.shard import LiveShard
from zzol_relay.subscriptions.subscription import Feed, Loss, Subscription

S = TypeVar("S")
T = TypeVar("T")

_log = get_logger("zzol_relay.projection")

_ROUND_SECONDS = 1.0
_RETRY_SECONDS = 0.25
_LEASE_SECONDS = 4.0
_LINGER_SECONDS = 10.0
"""How long a channel still counts as in use after it was last requested."""
_STATES_PER_ITERATION = 50
"""Yield to the event loop after encoding or decoding this many states, so that it can deliver entries."""
_GAP_WAIT_SECONDS = 2.5
"""How long to wait for a newer snapshot if entries that follow the current snapshot have been trimmed."""
_MAX_BUFFERED_ENTRIES = 10_000
"""Buffer up to this many incoming entries during a load, because Redis may trim them before the load reaches them."""
_LOAD_TIMEOUT_SECONDS = 30.0
"""How long a load is retried while trimmed events can't be read from the database, or resharding is in progress."""


@dataclasses.dataclass(frozen=True, slots=True)
class Context(Generic[S]):
    """Dependencies shared by a projection's shards. ``keep()`` returns how many changes each shard remembers.

    ``awaited_keys()`` returns the keys of the channels for which a call is waiting.
    """

    name: str
    version: int
    may_start_incomplete: bool
    """Whether a shard without a snapshot may start from the entries that the stream still has."""
    store: ProjectionStore
    outbox: TrimmedRows
    lost_states: LostStates
    feed: Feed
    subscription: Subscription
    snapshot_interval: float
    keep: Callable[[], int]
    apply: Apply[S]
    type: StateType[S]
    timers: Callable[[S | None], tuple[Timer, ...]]
    in_use: Callable[[str], bool] | None
    awaited_keys: Callable[[], Collection[str]]
    changed: Callable[[Entry, Change[S]], None]
    loaded: Callable[[], None]
    observe: Observer


class ProjectionShard(Generic[S]):
    """One shard's states in this process, and their maintenance loop. A *round* is one iteration of that loop.

    - ``states``: the loaded states, or None while this process doesn't hold the shard.
    - ``error``: the exception from the last round, or None if it succeeded.
    - ``pre_reshard_states``: the states from before a resharding, which serve reads until the shard is reloaded.
    - ``pre_reshard_position``: the position that those states had reached.
    """

    def __init__(self, key: str, shards: int, context: Context[S], timers: Timers) -> None:
        self.pre_reshard_states: dict[str, S] = {}
        self.pre_reshard_position = ""
        # True if the stream was resharded in Redis, but we haven't read the new shard count from the database yet.
        self._outdated = False
        self.last_used: dict[str, float] = {}
        self._shards = shards
        self.key = key
        self.timers = timers
        self.states: States[S] | None = None
        self.error: Exception | None = None
        self._context = context
        # The epoch of our states, and the entry ID at which that epoch began.
        self._epoch = self._began = ""
        self._basis: Basis = ()
        # The snapshot that matches our states except for their unsaved keys. If None, the next save must be a full one.
        self._saved: Header | None = None
        # Our states from before a gap. The next load resumes from them, unless the snapshot is newer.
        self._states_before_gap: States[S] | None = None
        self._waiting_since: float | None = None
        self._is_ahead_of_feed = False
        self._losses = 0
        self._buffered_entries: deque[Entry] | None = None
        self._wake = asyncio.Event()
        self._round_done = LoopLocal(asyncio.Event)

    @property
    def visible(self) -> dict[str, S]:
        """The states that the application sees."""
        return self.pre_reshard_states if self.states is None else self.states.by_key

    @property
    def _live(self) -> LiveShard:
        return self._context.feed.shards[self.key]

    def leave_layout(self, shards: int) -> None:
        """Handle resharding to ``shards`` shards. The old states remain readable until the new ones are loaded."""
        states = self.states or self._states_before_gap
        if states is not None:
            self.pre_reshard_states = states.by_key
            self.pre_reshard_position = states.position
        self._shards = shards
        self._waiting_since = None
        self._outdated = False
        self.forget()
        self._losses += 1
        self._wake.set()

    def use(self, key: str) -> None:
        """Mark the channel with this key as used, so that its shard is loaded."""
        if self._context.in_use is not None:
            self.last_used[key] = time.monotonic()
        if self.states is None and self.error is None:
            self._wake.set()

    async def next_round(self) -> None:
        """Wait until a round of ``run`` has ended, successfully or not."""
        await self._round_done.get().wait()

    def receive(self, entries: Sequence[Entry]) -> None:
        """Apply new entries."""
        if self._buffered_entries is not None:
            self._buffered_entries += entries
        states = self.states
        if states is None:
            return
        changed = {}
        for entry in entries:
            # The load may have read ahead of the subscription, in which case this entry has already been applied.
            is_applied = self._is_ahead_of_feed and entry_order(entry.id) <= entry_order(states.position)
            self._is_ahead_of_feed = is_applied and entry.id != states.position
            change = states.recent.get(entry.id) if is_applied else states.apply(entry)
            if change is not None:
                changed[change.key] = states.by_key.get(change.key)
                self._context.changed(entry, change)
        for key, state in changed.items():
            self.timers.set(key, self._context.timers(state))
        self._sync_entry_count(states)

    def lost(self, loss: Loss) -> None:
        """Handle entries that the subscription cannot deliver."""
        self._losses += 1
        self._wake.set()
        if self._buffered_entries is not None:
            self._buffered_entries.clear()
        states = self.states or self._states_before_gap
        # The latest shard check, which gives the last entry ID (last), the end of the entries moved by resharding
        # (moved), and the ID at which the epoch began (lost_to).
        check = self._live.check
        if states is None:
            return
        # An earlier loss may have rewound our position. If Redis has now restored the entries lost back then, they must
        # still count as read.
        read = max(states.position, furthest(self._basis), key=entry_order)
        if isinstance(loss, EntriesMissed):
            self.forget()
            self._states_before_gap = states
            self._buffered_entries = deque(maxlen=_MAX_BUFFERED_ENTRIES)
        elif check.shards not in (0, self._shards) and entry_order(check.moved) >= entry_order(read):
            self.leave_layout(self._shards)
            self._outdated = True
        else:
            self._basis = after_loss(self._basis, states.position, self._began)
            self._epoch = self._live.epoch
            self._began = check.lost_to
            states.rewind(min(read, check.last, key=entry_order), check.lost_to)
            self._sync_entry_count(states)

    async def run(self) -> None:
        """Run one round per second until canceled. Each round renews the lease, and saves or loads as needed."""
        name = f"projection {self._context.name}"
        observe = self._context.observe
        # Don't log tracebacks: the exceptions chained to a validation error may contain data from the state.
        health = LoopHealth(name, _log, observe, retry_delays=(_RETRY_SECONDS, _ROUND_SECONDS), explain=repr)
        # An earlier run may have used another event loop.
        self._wake = asyncio.Event()
        while True:
            self._wake.clear()
            delay = _ROUND_SECONDS
            try:
                await self._round()
                self.error = None
                health.recovered(key=self.key)
            except Exception as error:
                if isinstance(error, BrokerUnavailableError):
                    delay = _RETRY_SECONDS
                health.failed(error, retry_in=delay, key=self.key)
                self.error = error
            self._round_done.get().set()
            self._round_done.get().clear()
            await wait_for_event(self._wake, delay)

    async def hand_over(self) -> None:
        """Release the lease, and save any changes that aren't in the snapshot yet."""
        if self.states is not None and self.error is None:
            await self._save(await self._context.store.lease(self.key, 0, used=False), interval=0)

    async def _round(self) -> None:
        context = self._context
        await context.lost_states.check_first_start(context.feed.keys, self.timers.clock.now())
        lease = await context.store.lease(self.key, _LEASE_SECONDS, used=self._is_used())
        self.timers.clock.set(lease.now)
        self.timers.owner = lease.owner
        if not lease.owner and not self._is_used():
            # Save before dropping the states: if Redis has just lost data, ours may be the only copy.
            if await self._save(lease, interval=0) and not self._is_used():
                self.forget()
                self.pre_reshard_states = {}
                context.subscription.close(self.key)
            return
        was_replaced = await self._invalid_state_was_replaced(lease)
        if not was_replaced:
            # Stagger the saves: the lease owner goes first, and processes with quarantined states go last, so that a
            # complete copy is preferred.
            has_invalid_states = self.states is not None and self.states.quarantined
            rounds_later = 0 if lease.owner else 1
            if has_invalid_states:
                rounds_later = 3
            await self._save(lease, context.snapshot_interval + _ROUND_SECONDS * rounds_later)
        snapshot_has_higher_basis = lease.header.epoch == self._epoch and lease.header.basis > self._basis
        if self.states is None or was_replaced or snapshot_has_higher_basis:
            await context.subscription.open(self.key)
            if self._buffered_entries is None:
                self._buffered_entries = deque(maxlen=_MAX_BUFFERED_ENTRIES)
            try:
                if not await self._load(accept_gap=False):
                    await asyncio.sleep(_GAP_WAIT_SECONDS)
                    await self._load(accept_gap=True)
            finally:
                self._buffered_entries = None

    async def _invalid_state_was_replaced(self, lease: Lease) -> bool:
        """Return whether an operator or another process has replaced a saved state that we quarantined."""
        if self.states is None or not self.states.quarantined:
            return False
        invalid_states = self.states.quarantined
        # Don't trigger a reload after Redis data loss, because our states may be the only copy.
        if lease.header.epoch != self._epoch or lease.header.basis < self._basis:
            return False
        saved = await self._context.store.read_some(self.key, list(invalid_states))
        return saved != [invalid.saved for invalid in invalid_states.values()]

    def _is_used(self) -> bool:
        in_use = self._context.in_use
        if in_use is None:
            return True
        now = time.monotonic()
        expired = [key for key, at in self.last_used.items() if now - at > _LINGER_SECONDS]
        awaited = self._context.awaited_keys() if expired else ()
        for key in expired:
            if key in awaited or in_use(key):
                self.last_used[key] = now
            else:
                del self.last_used[key]
        return bool(self.last_used)

    def forget(self) -> None:
        """Drop the states and their timers."""
        self.states = self._states_before_gap = self._buffered_entries = None
        self.timers.clear()

    def _sync_entry_count(self, states: States[S]) -> None:
        if states.count is None and states.position == self._live.position:
            states.count = self._live.counted

    def _may_retry_load(self) -> bool:
        """Return whether a failed load may still be retried. The first call starts the timeout."""
        if self._waiting_since is None:
            self._waiting_since = time.monotonic()
        return time.monotonic() - self._waiting_since < _LOAD_TIMEOUT_SECONDS

    async def _save(self, lease: Lease, interval: float) -> bool:
        """Save a snapshot if one is due. Return False only if Redis rejected it."""
        states = self.states
        old = lease.header
        if states is None:
            return True
        if old != self._saved:
            # Another process has saved a snapshot. It may have missed entries without knowing, so our next save must be
            # a full one.
            self._saved = None
            states.unsaved.clear()
        if old.epoch == self._epoch and old.basis >= self._basis:
            newer = old.basis == self._basis and entry_order(states.position) > entry_order(old.position)
            if not newer or abs(lease.now - old.saved) < interval * 1000:
                await self._context.lost_states.record_snapshot(self.key, old.epoch)
                return True
        header = Header(self._epoch, self._basis, states.position, lease.now)
        metadata = msgspec.json.encode(
            SnapshotMetadata(
                header, self._shards, self._began, states.seen, states.count, states.incomplete, states.rewound_at
            )
        )
        whole = self._saved is None or old.epoch != self._epoch
        changed: Mapping[str, S | InvalidState | None] = (
            {**states.by_key, **states.quarantined}
            if whole
            else {key: states.by_key.get(key) for key in states.unsaved}
        )
        # If this attempt fails, the next one saves everything.
        self._saved = None
        states.unsaved.clear()
        encoded = await _convert(changed, self._context.type.encode)
        if not await self._context.store.save(self.key, header, metadata, encoded, replaces=old, whole=whole):
            return False
        self._saved = header
        await self._context.lost_states.record_snapshot(self.key, header.epoch)
        return True

    async def _load(self, *, accept_gap: bool) -> bool:
        """Load the snapshot and apply the entries after it. Return False if an unfilled gap stopped the load."""
        context = self._context
        losses = self._losses
        epoch = self._live.epoch

        def check(in_epoch: str = epoch) -> None:
            if losses != self._losses or in_epoch != epoch or not epoch:
                raise BrokerUnavailableError("Redis was away or lost entries while the shard was loaded")

        states, basis, saved = await self._starting_states(epoch)
        while saved is not None and saved.header.epoch != epoch and await self._wait_for_lost_states(states, saved):
            states, basis, saved = await self._starting_states(epoch)
        if saved is not None and states.incomplete:
            _log.warning(
                "the projection's snapshot is incomplete: some entries were trimmed or lost before they were applied",
                extra={"key": self.key},
            )
        has_no_snapshot = saved is not None and not saved.header.epoch
        is_new = has_no_snapshot and context.may_start_incomplete
        while True:
            page = await context.store.entries(self.key, states.position)
            check(page.epoch)
            gap = self._gap_before(page, states)
            if gap is not None:
                # A new projection starts from the entries that the stream still has, and doesn't search the outbox.
                if gap.missing != 0 and not is_new:
                    await self._search(gap)
                if gap.missing != 0 and not accept_gap:
                    return False
                if gap.missing != 0:
                    is_rebuild = has_no_snapshot and not is_new
                    if is_rebuild and not await context.lost_states.accepts_emptied(self.key, self._live.check.lost_to):
                        raise self._cannot_rebuild()
                    states.seen.missed(page.kept_from)
                async for entry in gap.entries():
                    check()
                    states.apply(entry)
                check()
                if gap.missing != 0:
                    basis = self._accept_gap(gap, states, basis)
                    states.incomplete = not is_new
                states.count = page.trimmed
            for entry in page.entries:
                if entry_order(entry.id) >= entry_order(page.kept_from) or gap is None:
                    states.apply(entry)
            if page.last and gap is None:
                break
        # Apply any entries that the subscription delivered after we requested the last page.
        for entry in self._buffered_entries or ():
            if entry_order(entry.id) > entry_order(states.position):
                states.apply(entry)
        self.forget()
        self.states = states
        self._epoch = epoch
        self._basis = basis
        self._saved = None if saved is None else saved.header
        self._is_ahead_of_feed = entry_order(states.position) > entry_order(self._live.position)
        self.pre_reshard_states = {}
        self._waiting_since = None
        self._began = self._live.check.lost_to
        self._sync_entry_count(states)
        for key, state in states.by_key.items():
            self.timers.set(key, context.timers(state))
        context.loaded()
        return True

    async def _wait_for_lost_states(self, states: States[S], saved: SnapshotMetadata) -> bool:
        """Check a snapshot from an earlier epoch, or the lack of one. Return True if a newer one has appeared.

        See ``LostStates``. While the database can't answer, every load fails and is retried.
        """

        async def fetched_below() -> str:
            # The load fetches a gap's events from the outbox, whether they were trimmed or lost.
            gap = self._gap_before(await self._context.store.entries(self.key, states.position), states)
            return gap.before if gap and saved.header.epoch else ""

        lost_states = self._context.lost_states
        # Whoever saved the snapshot has dealt with the losses before its epoch.
        after = later(states.position, saved.began)
        load = Load(self.key, saved.header, after, self._live.check.lost_to, fetched_below)
        if not lost_states.accepts(load.began):
            return await lost_states.wait_for_snapshot(load, self.timers.clock.now)
        states.incomplete |= await lost_states.is_incomplete(load, self.timers.clock.now())
        return False

    async def _starting_states(self, epoch: str) -> tuple[States[S], Basis, SnapshotMetadata | None]:
        """Return the states to resume from, their basis, and their snapshot (None if they came from memory)."""
        context = self._context
        check = self._live.check
        metadata, data = await context.store.read(self.key)
        header = metadata.header
        if (
            check.shards
            and self._shards not in (check.shards, metadata.shards)
            and (self._outdated or self._may_retry_load())
        ):
            raise BrokerUnavailableError(f"the stream has {check.shards} shards in Redis, and {self._shards} here")
        basis = header.basis if header.epoch == epoch else after_loss(header.basis, header.position, metadata.began)
        if not header.epoch:
            basis = initial_basis(check.lost_to)
        stopped = self._states_before_gap
        if stopped and (self._basis, entry_order(stopped.position)) >= (basis, entry_order(header.position)):
            return stopped, self._basis, None
        if self.pre_reshard_states and check.shards != self._shards and basis <= entry_order(self.pre_reshard_position):
            # Redis has lost the resharded snapshots, so resume from the states we had before resharding.
            position = min(self.pre_reshard_position, check.last, key=entry_order)
            states = States(dict(self.pre_reshard_states), position, context.apply, context.keep())
            states.seen = SeenEvents.up_to(self.pre_reshard_position)
            return states, (*entry_order(self.pre_reshard_position), 0, 0), None
        states = States(await _convert(data, context.type.decode), header.position, context.apply, context.keep())
        self._report_invalid_states(states)
        states.seen = metadata.seen or states.seen
        states.count = metadata.count
        states.incomplete = metadata.incomplete
        # Resharding and earlier releases save no such time, so assume the latest one that is possible.
        is_known = header.epoch == epoch and metadata.rewound_at
        states.rewound_at = metadata.rewound_at if is_known else entry_order(check.lost_to)[0]
        if header.position == check.moved:
            states.count = check.moved_count
        elif header.position == "0-0":
            states.count = 0
        if header.epoch != epoch:
            if header.epoch and (metadata.shards or check.shards) not in (0, self._shards):
                self._take_from_other_layout(states, is_sure=bool(metadata.shards))
            states.seen.lost(check.lost_to)
        return states, basis, metadata

    def _take_from_other_layout(self, states: States[S], *, is_sure: bool) -> None:
        """Handle a snapshot that predates a resharding and reappeared when Redis was restored.

        Drop the states that now belong to other shards, but only if ``is_sure`` is true. Otherwise, the snapshot may
        come from an unfinished resharding, and all of its states must be kept.
        """
        _log.error(
            "Redis has a snapshot from before a change of shards; the states of channels that were moved are rebuilt"
            " from the events that the stream still has",
            extra={"key": self.key},
        )
        # The outbox will resend the events of the channels that moved to this shard. Their former entry IDs are below
        # the snapshot's position, so reset the history to keep them from being skipped as repeats.
        states.seen = SeenEvents.up_to("0-0")
        if not is_sure:
            return
        stream = self._context.subscription.stream
        keys = stream_keys(self.key.rpartition(":{")[0], stream, self._shards)
        for key in list(states.by_key):
            if key_among(keys, f"{stream}:{key}") != self.key:
                del states.by_key[key]

    def _gap_before(self, page: Page, states: States[S]) -> MissedEntries | None:
        size = None if states.count is None else page.trimmed - states.count
        if not page.trimmed or entry_order(page.kept_from) <= entry_order(states.position):
            return None
        if size is not None and size <= 0:
            return None
        if entry_order(states.position) < entry_order(self._live.check.moved):
            # Resharding remembers whether the old shards were trimmed, but not how many entries they had lost.
            size = None
        gap = MissedEntries(self.key, states.position, page.kept_from, size)
        gap.take(self._buffered_entries or ())
        return gap

    async def _search(self, gap: MissedEntries) -> None:
        try:
            await gap.search(self._context.outbox, self.timers.clock.now())
        except Exception:
            if self._may_retry_load():
                raise

    def _cannot_rebuild(self) -> ConfigurationError:
        version = self._context.version
        return ConfigurationError(
            f"version {version} of the projection {self._context.name!r} can't rebuild its states, because {self.key}"
            " has trimmed events that aren't in the outbox. Keep the previous version and convert its states with"
            f" restore=, or pass incomplete_version={version} to start from the events that the stream still has"
        )

    def _accept_gap(self, gap: MissedEntries, states: States[S], basis: Basis) -> Basis:
        """Report a gap that can't be filled. Return a higher basis, so that all processes adopt the same states."""
        _log.error(
            "entries were trimmed before any snapshot included them; the projection continues without them",
            extra={"key": self.key, "behind": gap.after, "entries": gap.missing or "unknown"},
        )
        self._context.observe(LoopFailed(f"projection {self._context.name}", "entries were trimmed", 0.0))
        basis = after_gap(basis, gap.after, self.timers.clock.now())
        if states is self._states_before_gap:
            self._basis = basis
        return basis

    def _report_invalid_states(self, states: States[S]) -> None:
        """Report quarantined states. Raise ``ConfigurationError`` if the state type appears to have changed."""
        if not states.quarantined:
            return
        context = self._context
        key, invalid = next(iter(states.quarantined.items()))
        if is_other_type(states.quarantined, len(states.by_key)):
            raise ConfigurationError(
                f"the snapshot of the projection {context.name!r} does not fit its state: {invalid.error}. Give new"
                " fields a default, or raise its version to rebuild the states"
            )
        _log.error(
            "saved states do not fit their type; their channels ignore all events until you repair them",
            extra={"key": self.key, "states": len(states.quarantined), "example": key, "error": invalid.error},
        )
        context.observe(ListenerFailed(context.subscription.stream, invalid.error))


async def _convert(by_key: Mapping[str, S], convert: Callable[[S], T]) -> dict[str, T]:
    """Convert a copy of the values, and yield to the event loop between batches."""
    converted = {}
    for key, value in dict(by_key).items():
        converted[key] = convert(value)
        if len(converted) % _STATES_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return converted
