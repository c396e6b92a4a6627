"""The first half of a change of shards, which can be cancelled: it writes only drafts (staging keys).

It copies the entries while the stream runs. Then it pauses the stream, fences the old shards, waits until all readers
have come to their end, and copies the last entries and the states of projections.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.pauses import RESHARD_REASON, Pause
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.deployment.sql.pauses import PauseStore
from zzol_relay.base.errors import ReshardError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import key_among
from zzol_relay.recovery.losses.shard_state import later
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.reshard.redis.entry_mover import EntryMover
from zzol_relay.reshard.redis.shards import ReshardPlan, ShardMover, ShardView, States
from zzol_relay.reshard.sql import ReshardStore, Unsent

POLL_INTERVAL_SECONDS = 0.1
_MAX_UNSENT_ROWS = 200_000
_ROWS_PER_BATCH = 500


class _NotYetError(ReshardError):
    """A condition is not met yet. The message names what the change waits for."""


class StartAgainError(ReshardError):
    """Redis may have lost events. The poller must be able to send them again, so the change is cancelled first."""


@dataclasses.dataclass
class Change:
    """The keys of the ``old`` and ``new`` shards. ``check_lock`` raises if another command may have taken over."""

    stream: str
    old: Sequence[str]
    new: Sequence[str]
    timeout: float
    progress: Callable[[str], None]
    check_lock: Callable[[], None]
    running: Callable[[], list[Instance]]
    _deadline: float = math.inf
    _last_reason: str = ""

    @property
    def all(self) -> Sequence[str]:
        return max(self.old, self.new, key=len)

    def begin_waiting(self, *, again: bool = False) -> None:
        if again or self._deadline == math.inf:
            self._deadline = time.monotonic() + self.timeout

    def has_timed_out(self) -> bool:
        """Whether the timeout has passed since the first wait."""
        self.begin_waiting()
        return time.monotonic() > self._deadline

    def waits_for(self, reason: object) -> None:
        if self._last_reason != str(reason):
            self._last_reason = str(reason)
            self.progress(f"waiting: {reason}")


def change_id(pause: Pause) -> str:
    """An id that differs for each attempt."""
    return pause.since.isoformat()


class Drafts:
    """One attempt to stage the new shards. ``begun``: it may have left drafts or a pause behind."""

    def __init__(
        self,
        change: Change,
        database: Database,
        servers: Servers,
        settings: Settings,
        check_for_losses: Callable[[], None],
    ) -> None:
        self.begun = False
        self._change = change
        self._settings = settings
        self._check_for_losses = check_for_losses
        self._store = ReshardStore(database)
        self._pauses = PauseStore(database)
        self._checks = VerificationStore(database)
        self._redis = ShardMover(servers)
        # Shards beyond the old number have entries if processes once declared more. Those are kept too.
        self._entries = EntryMover(servers, change.all, change.new, settings.dedup_window)
        self._epochs: dict[str, str] = {}
        self._projections: dict[str, set[str]] = {}

    def prepare(self, actor: str) -> tuple[Pause, ReshardPlan, dict[str, States]]:
        """Returns the pause, the plan, and the states for each shard. Nothing is sent to the stream any more."""
        change = self._change
        self._refuse_if_impossible()
        self._epochs = {key: view.epoch for key, view in self._redis.inspect(change.all).items()}
        self._check_for_losses()
        self._unsent()
        self.begun = True
        self._store.check_permissions(change.stream)
        self._redis.discard(change.old[0])
        self._redis.check_permissions(change.old[0])
        self._entries.copy(change.check_lock, to_the_end=False)
        change.progress(f"copied {self._entries.count:,} entries")
        self._entries.copy(change.check_lock, to_the_end=False)
        self._projections = self._redis.projections(change.all)
        pause = self._pause_and_fence(actor)
        while True:
            is_last = change.has_timed_out()
            change.check_lock()
            try:
                views = self._drain(pause)
                plan, states = self._write(pause, views)
                return pause, plan, states
            except _NotYetError as error:
                if is_last:
                    raise
                change.waits_for(error)
            time.sleep(POLL_INTERVAL_SECONDS)

    def _refuse_if_impossible(self) -> None:
        """Check the preconditions. This runs before the copy and after the drain, so it can cancel a change late."""
        earlier = [each.name for each in self._change.running() if not each.heartbeat.follows_layouts]
        if earlier:
            raise ReshardError(f"these processes run an earlier release; upgrade or stop them: {', '.join(earlier)}")
        if self._store.has_open_loss(self._change.old):
            raise ReshardError("Redis has lost events; run 'zzol-relay republish' or 'zzol-relay dismiss-loss' first")

    def _pause_and_fence(self, actor: str) -> Pause:
        change = self._change
        change.check_lock()
        self._pauses.add("reshard", change.stream, RESHARD_REASON.format(len(change.old), len(change.new)), actor)
        (pause,) = (each for each in self._pauses.all() if (each.kind, each.name) == ("reshard", change.stream))
        change.progress(f"paused the stream {change.stream}")
        if change.running():
            # Direct events have no fence. They end when each process has read the pause.
            time.sleep(2 * self._settings.heartbeat_interval / 5)
        for key in change.old:
            self._epochs[key] = self._redis.fence(key, self._epochs[key])
        return pause

    def _inspect(self, pause: Pause) -> dict[str, ShardView]:
        views = self._redis.inspect(self._change.all)
        if {key: view.epoch for key, view in views.items()} != self._epochs:
            raise StartAgainError("Redis was emptied or restarted")
        if pause not in self._pauses.all():
            raise StartAgainError("the pause was lifted")
        return views

    def _drain(self, pause: Pause) -> dict[str, ShardView]:
        """Raises ``_NotYetError`` until every reader has handled every event that was sent to the old shards."""
        views = self._inspect(pause)
        old = {key: views[key] for key in self._change.old}
        running = self._change.running()
        self._check_consumers(old, running)
        self._check_projections(old)
        self._check_subscriptions(old, running)
        self._settle()
        return views

    def _check_consumers(self, old: Mapping[str, ShardView], running: Sequence[Instance]) -> None:
        declared = {
            name
            for each in running
            for name, consumer in each.heartbeat.declared.consumers.items()
            if consumer.stream == self._change.stream
        }
        for name in sorted(declared.union(*(view.groups for view in old.values()))):
            if not all(view.groups.get(name, not view.newest) for view in old.values()):
                raise _NotYetError(
                    f"the consumer group {name} has not handled all events; it may be slow, stopped, paused or blocked"
                    " by an event that fails"
                )

    def _check_projections(self, old: Mapping[str, ShardView]) -> None:
        for name in self._names(self._change.old):
            for key, view in old.items():
                header, leased = self._redis.saved(key, name)
                at_end = entry_order(header.position) >= entry_order(view.newest)
                if not at_end or (leased and header.epoch != view.epoch):
                    raise _NotYetError(
                        f"the projection {name} has not saved all events; if it runs, that takes a moment. If not,"
                        f" start it, or delete its keys (*:projection:{name}) if that version is out of use"
                    )

    def _check_subscriptions(self, old: Mapping[str, ShardView], running: Sequence[Instance]) -> None:
        stream = self._change.stream
        for each in running:
            # A process that has missed its heartbeats is probably dead. If not, its subscriptions report their losses.
            is_alive = each.beat_age < 2 * self._settings.heartbeat_interval
            if stream not in each.heartbeat.declared.streams or not is_alive:
                continue
            has_reported = stream in each.heartbeat.reads
            reads = each.heartbeat.reads.get(stream, {})
            is_behind = any(
                entry_order(reads[key]) < entry_order(view.newest) for key, view in old.items() if reads.get(key)
            )
            if not has_reported or is_behind:
                raise _NotYetError(f"the process {each.name} has not read all events")

    def _settle(self) -> None:
        """Mark what was sent, because a new shard would not recognise it. Then make sure that nothing is lost."""
        rows = self._unsent()
        skips = self._settings.on_dead_letter == "skip"
        for key in self._change.old:
            ours = [row for row in rows if row.stream_key == key]
            for some in batched(ours, _ROWS_PER_BATCH):
                # A frozen process must not mark a row later whose entry Redis has lost.
                self._store.take_over([row.id for row in some if row.is_claimed])
                entries = self._redis.entries_of(key, [(row.event_id, row.replays if skips else 0) for row in some])
                self._store.mark({row.id: entry for row, entry in zip(some, entries, strict=True) if entry})
        self._check_for_losses()
        if any(row.status == Status.IN_PROGRESS for row in self._unsent()):
            raise _NotYetError("a poller still holds events")
        if not self._all_rows_were_found():
            raise _NotYetError("the published events have not all been found in Redis")
        # The check of another process may have ended just now.
        self._unsent()
        self._refuse_if_impossible()

    def _all_rows_were_found(self) -> bool:
        """Whether the loss check has seen each old shard in its present epoch, and has passed all its rows."""
        progress = self._checks.read()
        old = set(self._change.old)
        for key in old:
            if key not in progress.shards or progress.shards[key].epoch != self._epochs[key]:
                return False
        unchecked = self._checks.published(progress.checked, progress.now)
        return not any(row.stream_key in old for page in unchecked for row in page)

    def _unsent(self) -> list[Unsent]:
        losses = {key: self._redis.since_loss(key) for key in self._change.old}
        rows = self._store.unsent(self._change.old, _MAX_UNSENT_ROWS)
        if len(rows) == _MAX_UNSENT_ROWS:
            raise ReshardError(f"{_MAX_UNSENT_ROWS:,} events or more wait in the outbox; let a worker send them first")
        # Redis may have lost these too, before they were marked. Only the readers of their old shard know them.
        # After a loss 10 seconds ago, that is true of a row that is 12 seconds old, and not of one that is 8.
        possibly_lost = set()
        for row in rows:
            since_loss = losses[row.stream_key]
            if since_loss is not None and row.age > since_loss:
                possibly_lost.add(row.channel)
        if possibly_lost and self._settings.on_dead_letter == "block":
            possibly_lost -= self._store.channels_with_dead_letters()
        if possibly_lost or any(row.is_lost for row in rows):
            raise StartAgainError("events that Redis has lost, or may have, wait for a worker or the end of a pause")
        return rows

    def _write(self, pause: Pause, views: Mapping[str, ShardView]) -> tuple[ReshardPlan, dict[str, States]]:
        change = self._change
        known = self._names(change.old)
        self._projections = self._redis.projections(change.all)
        if self._names(change.old) != known:
            raise _NotYetError("a projection has just started")
        self._entries.copy(change.check_lock, to_the_end=True)
        plan = self._plan(pause, views)
        states = self._sorted_states()
        for key, view in views.items():
            change.check_lock()
            self._redis.draft(key, plan, states[key], view.last_id)
        self._entries.check()
        for key, view in self._inspect(pause).items():
            has_changed = view.last_id != views[key].last_id or view.groups != views[key].groups
            if has_changed and key in change.old:
                raise _NotYetError("the old shards still change; stop programs that write to Redis by themselves")
        self._store.seal({key: view.last_id for key, view in views.items()})
        moved = sum(len(each) for by_name in states.values() for each in by_name.values())
        change.progress(f"moving {self._entries.count:,} entries, {moved:,} states and {len(plan.groups)} groups")
        return plan, states

    def _plan(self, pause: Pause, views: Mapping[str, ShardView]) -> ReshardPlan:
        change = self._change
        saved = [(name, self._redis.saved(key, name)) for name in self._names(change.old) for key in change.old]
        moved = later(self._entries.moved, *(view.last_id for view in views.values()))
        bases = (number for _, each in saved for number in (*each.header.basis[:1], each.header.saved))
        return ReshardPlan(
            change=change_id(pause),
            shards=len(change.new),
            moved=moved,
            trimmed=any(view.trimmed for view in views.values()),
            groups=sorted({name for key in change.old for name in views[key].groups}),
            projections=self._names(change.all),
            running=sorted({name for name, each in saved if each.running}),
            basis=max([entry_order(moved)[0], *bases]) + 1,
        )

    def _sorted_states(self) -> dict[str, States]:
        """The projections' states by new shard. If two old shards have a channel's state, its own shard wins."""
        change = self._change
        names = self._names(change.old)
        targets: list[dict[str, dict[str, str]]] = [{name: {} for name in names} for _ in change.new]
        for name in names:
            for key in change.old:
                for each, state in self._redis.states(key, name).items():
                    channel = f"{change.stream}:{each}"
                    target = key_among(targets, channel)[name]
                    if each not in target or key_among(change.old, channel) == key:
                        target[each] = state
        return {key: targets[index] if index < len(targets) else {} for index, key in enumerate(change.all)}

    def _names(self, keys: Collection[str]) -> list[str]:
        return sorted({name for key in keys for name in self._projections[key]})
