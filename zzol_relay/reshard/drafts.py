"""The first phase of resharding, which writes drafts (staging keys) but replaces no shard, so it can be canceled.

Most entries are copied while the stream is running. This phase then pauses the stream, fences the old shards, waits for
all readers to catch up, and copies the remaining entries and the projection states.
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
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.recovery.losses.shard_state import later
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.reshard.redis.entry_mover import EntryMover
from zzol_relay.reshard.redis.shards import ReshardPlan, ShardMover, ShardView, States
from zzol_relay.reshard.sql import ReshardStore, Unsent

POLL_INTERVAL_SECONDS = 0.1
_MAX_UNSENT_ROWS = 200_000
_ROWS_PER_BATCH = 500

HasLostOffset = Callable[[str, str, str], bool]
"""Given a shard key, a consumer and its stored commit watermark, returns whether the database has lost its offset."""


class _NotYetError(ReshardError):
    """A precondition isn't met yet. The message says what resharding is waiting for."""


class StartAgainError(ReshardError):
    """The attempt must be canceled and restarted, usually because Redis may have lost events.

    Canceling lifts the pause, which lets the poller republish them.
    """


@dataclasses.dataclass
class Change:
    """State shared by all attempts at one resharding operation.

    ``old`` and ``new`` are the shard keys. ``check_lock`` raises an exception if another command may have taken over.
    """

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
        """Return whether the timeout has expired, starting the clock if it isn't running yet."""
        self.begin_waiting()
        return time.monotonic() > self._deadline

    def report_waiting(self, reason: object) -> None:
        if self._last_reason != str(reason):
            self._last_reason = str(reason)
            self.progress(f"waiting: {reason}")


def change_id(pause: Pause) -> str:
    """Return an ID that is unique to the attempt that created this pause."""
    return pause.since.isoformat()


class Drafts:
    """One attempt to stage the new shards. ``begun`` is True once there may be drafts or a pause to clean up."""

    def __init__(
        self,
        change: Change,
        database: Database,
        servers: Servers,
        settings: Settings,
        check_for_losses: Callable[[], None],
        has_lost_offset: HasLostOffset,
    ) -> None:
        self.begun = False
        self._change = change
        self._database = database
        self._settings = settings
        self._check_for_losses = check_for_losses
        self._has_lost_offset = has_lost_offset
        self._store = ReshardStore(database)
        self._pauses = PauseStore(database)
        self._checks = VerificationStore(database)
        self._redis = ShardMover(servers)
        # Also copy from shards beyond the old count, which contain entries if a process once declared more shards.
        self._entries = EntryMover(servers, change.all, change.new)
        self._epochs: dict[str, str] = {}
        self._projections: dict[str, set[str]] = {}

    def prepare(self, actor: str) -> tuple[Pause, ReshardPlan, dict[str, States]]:
        """Write the drafts, leaving the stream paused. Return the pause, plan and projection states by shard."""
        change = self._change
        self._refuse_if_impossible()
        self._epochs = {key: view.epoch for key, view in self._redis.inspect(change.all).items()}
        self._check_for_losses()
        self._check_unsent_rows()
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
                change.report_waiting(error)
            # The wait can outlast the retention period. Entries that are trimmed before they're copied leave a gap.
            self._entries.copy(change.check_lock, to_the_end=False)
            time.sleep(POLL_INTERVAL_SECONDS)

    def _refuse_if_impossible(self) -> None:
        """Check the preconditions. This runs before the copy and after the drain, so it can cancel a change late."""
        if self._store.has_open_loss(self._change.old):
            raise ReshardError("Redis has lost events; run 'zzol-relay republish' or 'zzol-relay dismiss-loss' first")

    def _pause_and_fence(self, actor: str) -> Pause:
        change = self._change
        change.check_lock()
        self._pauses.add("reshard", change.stream, RESHARD_REASON.format(len(change.old), len(change.new)), actor)
        (pause,) = (each for each in self._pauses.all() if (each.kind, each.name) == ("reshard", change.stream))
        change.progress(f"paused the stream {change.stream}")
        running = change.running()
        if running:
            # Fencing doesn't stop direct events, so give every process time to notice the pause.
            time.sleep(2 * max(map(self._heartbeat_interval, running)) / 5)
        for key in change.old:
            self._epochs[key] = self._redis.fence(key, self._epochs[key])
        return pause

    def _heartbeat_interval(self, process: Instance) -> float:
        """Return the process's interval, or this command's if that is longer."""
        return max(process.heartbeat.interval, self._settings.heartbeat_interval)

    def _inspect(self, pause: Pause) -> dict[str, ShardView]:
        views = self._redis.inspect(self._change.all)
        if {key: view.epoch for key, view in views.items()} != self._epochs:
            raise StartAgainError("Redis was emptied or restarted")
        if pause not in self._pauses.all():
            raise StartAgainError("the stream was resumed before resharding finished")
        return views

    def _drain(self, pause: Pause) -> dict[str, ShardView]:
        """Raise ``_NotYetError`` unless every reader has handled every event in the old shards."""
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
        # After a database restore, Redis still has the acknowledgments for work that the database has lost.
        for key, view in old.items():
            for name, watermark in self._redis.watermarks(key, view.groups).items():
                if self._has_lost_offset(key, name, watermark):
                    raise _NotYetError(
                        f"the database has lost commits of the consumer {name}; start the consumer, so that it handles"
                        " those events again"
                    )

    def _check_projections(self, old: Mapping[str, ShardView]) -> None:
        for name in self._projection_names(self._change.old):
            for key, view in old.items():
                header, began, leased = self._redis.saved(key, name)
                at_end = entry_order(header.position) >= entry_order(view.newest)
                if at_end and header.epoch != view.epoch:
                    at_end = not leased and not self._has_lost_after(key, name, later(header.position, began))
                if not at_end:
                    # Name only this stream's keys: other streams and deployments may have a projection of this name.
                    pattern = f"{key.rpartition(':')[0]}:*}}:projection:{name}"
                    raise _NotYetError(
                        f"the projection {name} has not saved all events in its snapshots. If it is running, it will"
                        f" do so shortly. Otherwise, start it, or delete its keys ({pattern}) if that version is out"
                        " of use"
                    )

    def _has_lost_after(self, key: str, projection: str, after: str) -> bool:
        """Return whether recorded events followed a snapshot that is at the shard's end, and won't be resent.

        The projection has to deal with that first, because its moved snapshot will look complete.
        """
        name, _, version = projection.rpartition(":")
        history = ProjectionHistory(self._database, self._settings, name, int(version))
        lost = (key, after, self._redis.lost_to(key), self._redis.now(key))
        return any(history.unrepaired_entries(*lost)) or bool(history.witnesses_without_rows(*lost))

    def _check_subscriptions(self, old: Mapping[str, ShardView], running: Sequence[Instance]) -> None:
        stream = self._change.stream
        for each in running:
            # A process that misses heartbeats is probably dead. If it isn't, its subscriptions report what they missed.
            is_alive = each.beat_age < 2 * self._heartbeat_interval(each)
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
        """Mark rows that already reached Redis as published, then verify that no events were lost.

        An unmarked row would be sent again, and its new shard wouldn't recognize it as a duplicate.
        """
        rows = self._check_unsent_rows()
        skips = self._settings.on_dead_letter == "skip"
        for key in self._change.old:
            ours = [row for row in rows if row.stream_key == key]
            for some in batched(ours, _ROWS_PER_BATCH):
                # Revoke claims, so that a stalled process can't mark a row as published after Redis has lost its entry.
                self._store.revoke_claims([row.id for row in some if row.is_claimed])
                entries = self._redis.entries_of(key, [(row.event_id, row.replays if skips else 0) for row in some])
                self._store.mark_published({row.id: entry for row, entry in zip(some, entries, strict=True) if entry})
        self._check_for_losses()
        if any(row.status == Status.IN_PROGRESS for row in self._check_unsent_rows()):
            raise _NotYetError("a poller still has a claim on some of the stream's events")
        if not self._all_rows_were_found():
            raise _NotYetError("the loss check has not yet confirmed that all published events are in Redis")
        # Check again, because another process's loss check may have just requeued lost events.
        self._check_unsent_rows()
        self._refuse_if_impossible()

    def _all_rows_were_found(self) -> bool:
        """Return whether the loss check has seen every old shard in its current epoch and verified all its rows."""
        progress = self._checks.read()
        old = set(self._change.old)
        for key in old:
            if key not in progress.shards or progress.shards[key].epoch != self._epochs[key]:
                return False
        unchecked = self._checks.published(progress.checked, progress.now)
        return not any(row.stream_key in old for page in unchecked for row in page)

    def _check_unsent_rows(self) -> list[Unsent]:
        losses = {key: self._redis.since_loss(key) for key in self._change.old}
        rows = self._store.unsent(self._change.old, _MAX_UNSENT_ROWS)
        if len(rows) == _MAX_UNSENT_ROWS:
            raise ReshardError(f"{_MAX_UNSENT_ROWS:,} events or more wait in the outbox; let a worker send them first")
        # A row recorded before its shard's last data loss may have been sent and then lost before it was marked as
        # published. Only readers of the old shard would recognize it as a duplicate, so it must be resent there.
        possibly_lost = set()
        for row in rows:
            since_loss = losses[row.stream_key]
            if since_loss is not None and row.age > since_loss:
                possibly_lost.add(row.channel)
        if possibly_lost and self._settings.on_dead_letter == "block":
            possibly_lost -= self._store.channels_with_dead_letters()
        if possibly_lost or any(row.is_lost for row in rows):
            raise StartAgainError(
                "events that Redis may have lost must be resent first, which requires a running worker and an"
                " unpaused stream"
            )
        return rows

    def _write(self, pause: Pause, views: Mapping[str, ShardView]) -> tuple[ReshardPlan, dict[str, States]]:
        change = self._change
        known = self._projection_names(change.old)
        self._projections = self._redis.projections(change.all)
        if self._projection_names(change.old) != known:
            raise _NotYetError("a projection has just started")
        self._entries.copy(change.check_lock, to_the_end=True)
        plan = self._plan(pause, views)
        states = self._states_by_new_shard()
        for key, view in views.items():
            change.check_lock()
            self._redis.draft(key, plan, states[key], view.last_id)
        self._entries.check()
        for key, view in self._inspect(pause).items():
            has_changed = view.last_id != views[key].last_id or view.groups != views[key].groups
            if has_changed and key in change.old:
                raise _NotYetError("the old shards are still changing; stop any programs that write to Redis directly")
        self._store.seal({key: view.last_id for key, view in views.items()})
        moved = sum(len(each) for by_name in states.values() for each in by_name.values())
        change.progress(f"moving {self._entries.count:,} entries, {moved:,} states and {len(plan.groups)} groups")
        return plan, states

    def _plan(self, pause: Pause, views: Mapping[str, ShardView]) -> ReshardPlan:
        change = self._change
        saved = [
            (name, self._redis.saved(key, name)) for name in self._projection_names(change.old) for key in change.old
        ]
        moved = later(self._entries.highest_id, *(view.last_id for view in views.values()))
        bases = (number for _, each in saved for number in (*each.header.basis[:1], each.header.saved))
        return ReshardPlan(
            change=change_id(pause),
            shards=len(change.new),
            moved=moved,
            trimmed=any(view.trimmed for view in views.values()),
            groups=sorted({name for key in change.old for name in views[key].groups}),
            projections=self._projection_names(change.all),
            running=sorted({name for name, each in saved if each.running}),
            basis=max([entry_order(moved)[0], *bases]) + 1,
        )

    def _states_by_new_shard(self) -> dict[str, States]:
        """Group the projection states by new shard.

        If several old shards have a state for the same channel, the shard that owns the channel wins.
        """
        change = self._change
        names = self._projection_names(change.old)
        targets: list[dict[str, dict[str, str]]] = [{name: {} for name in names} for _ in change.new]
        for name in names:
            for key in change.old:
                for each, state in self._redis.states(key, name).items():
                    channel = f"{change.stream}:{each}"
                    target = key_among(targets, channel)[name]
                    if each not in target or key_among(change.old, channel) == key:
                        target[each] = state
        return {key: targets[index] if index < len(targets) else {} for index, key in enumerate(change.all)}

    def _projection_names(self, keys: Collection[str]) -> list[str]:
        return sorted({name for key in keys for name in self._projections[key]})
