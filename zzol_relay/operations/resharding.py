"""Changes the number of a stream's shards while the application runs.

The stream is paused, and its old shards are fenced and read to their end. One transaction then switches the number.
Before it, a failure lifts the pause. After it, the pause stays until the projections' states are in their new shards.
The pause names the change, so the next call knows where a killed one has stopped.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.errors import BrokerError, BrokerUnavailableError, ConfigurationError, ReshardError
from zzol_relay.core.lifecycle import Status
from zzol_relay.core.pauses import Pause
from zzol_relay.database.connection import Database
from zzol_relay.database.instances import Instance, InstanceStore
from zzol_relay.database.layouts import LayoutStore
from zzol_relay.database.pauses import PauseStore
from zzol_relay.database.resharding import ReshardStore, Unsent
from zzol_relay.database.verification import VerificationStore
from zzol_relay.operations.formatting import format_error
from zzol_relay.operations.pauses import RESHARD_REASON, change_of
from zzol_relay.settings import Settings
from zzol_relay.streams.cluster import Servers
from zzol_relay.streams.keys import shard_of, stream_keys
from zzol_relay.streams.resharding import Cargo, ShardMover, ShardView

__all__ = ["Resharding"]

_MAX_SHARDS = 1024
_MAX_UNSENT = 200_000
_LOOK_EVERY = 0.1


class _NotYetError(Exception):
    """Says what holds the change up."""


class _InterruptedError(_NotYetError):
    """Redis may have lost events. The poller must be able to send them again, so the pause is lifted."""


@dataclasses.dataclass
class Resharding:
    """One change. See ``Relay.reshard``. ``check_for_losses`` looks up all published rows in Redis."""

    database: Database
    servers: Servers
    settings: Settings
    check_for_losses: Callable[[], None]
    stream: str
    shards: int
    timeout: float
    actor: str
    progress: Callable[[str], None]

    def __post_init__(self) -> None:
        if type(self.shards) is not int or not 1 <= self.shards <= _MAX_SHARDS:
            raise ConfigurationError(f"a stream has 1 to {_MAX_SHARDS} shards, not {self.shards!r}")
        if not self.timeout > 0:
            raise ConfigurationError("the timeout must be above 0 seconds")
        self._store = ReshardStore(self.database)
        self._pauses = PauseStore(self.database)
        self._redis = ShardMover(self.servers)
        self._keep_lock: Callable[[], None] = lambda: None
        self._epochs: dict[str, str] = {}

    def run(self) -> bool:
        """Returns False if there was nothing to do."""
        with self._store.alone(self.stream) as self._keep_lock:
            present, pause = self._present(), self._pause()
            change = pause and change_of(pause)
            if change and change[1] == present:
                self.progress(f"finishing the interrupted change from {change[0]} to {present} shards")
                self._finish(change[0], present, None)
            elif change and present == self.shards:
                self._pauses.remove("stream", self.stream, self.actor)
                self.progress("the interrupted change is cancelled, and the stream is resumed")
            if present == self.shards:
                return bool(change)
            if pause and not change:
                raise ReshardError(f"{pause}. Lift that first: {pause.resume_command}")
            self._finish(present, self.shards, self._switch(present))
            return True

    # Up to the switch

    def _switch(self, old: int) -> Cargo:
        cargo: list[Cargo] = []
        try:
            self._wait(lambda: cargo.append(self._try_to_switch(old)), time.monotonic() + self.timeout)
        except BaseException as error:
            # A commit may have succeeded without its reply.
            undone = False
            with contextlib.suppress(SQLAlchemyError, ReshardError):
                self._keep_lock()
                if self._present() == old:
                    self._resume()
                    undone = True
            if not undone and isinstance(error, Exception):
                raise self._unfinished(error, self.shards) from error
            if isinstance(error, _NotYetError | BrokerError):
                raise ReshardError(f"{error}. The shards of {self.stream} were not changed") from error
            raise
        return cargo[0]

    def _try_to_switch(self, old: int) -> Cargo:
        keys, new = self._keys(old), self._keys(self.shards)
        self._refuse_if_impossible(keys)
        try:
            if not self._epochs:
                self._pause_and_fence(keys)
            cargo, views = self._drain(keys)
        except _InterruptedError:
            self._resume()
            raise
        self._redis.keep(keys[0], cargo)
        # No process uses these yet, so they find their states there from the first moment.
        self._fill(new[old:], self.shards, cargo)
        ends = self._redis.look(max(keys, new, key=len))
        if any(ends[key] != views[key] for key in keys):
            raise _NotYetError("the old shards still change; stop programs that write to Redis by themselves")
        self._keep_lock()
        last_ids = {key: view.last_id for key, view in ends.items()}
        self._store.switch(self.stream, old, new, last_ids, cargo.groups, self.actor)
        return cargo

    def _refuse_if_impossible(self, keys: Sequence[str]) -> None:
        if earlier := [each.name for each in self._running() if not each.counters.get("follows_layouts")]:
            raise ReshardError(f"these processes run an earlier release; upgrade or stop them: {', '.join(earlier)}")
        if not LayoutStore(self.database).all()[self.stream].retention_ms:
            raise ReshardError(
                f"the stream {self.stream} keeps its entries for ever, but a change of shards deletes those that all"
                " readers have handled. Give it a retention first"
            )
        if self._store.has_open_loss(keys):
            raise ReshardError("Redis has lost events; run 'zzol-relay republish' or 'zzol-relay dismiss-loss' first")

    def _pause_and_fence(self, keys: Sequence[str]) -> None:
        self._redis.look(keys)
        self.check_for_losses()
        self._refuse_repairs(self._unsent(keys))
        reason = RESHARD_REASON.format(len(keys), self.shards)
        if (pause := self._pause()) and pause.reason != reason:
            self._resume()
        self._pauses.add("stream", self.stream, reason, self.actor)
        if (pause := self._pause()) is None or pause.reason != reason:
            raise ReshardError(f"somebody else has paused or resumed the stream {self.stream}")
        self.progress(f"paused the stream {self.stream}")
        if self._running():
            # Direct events have no fence. They end when each process has read the pause.
            time.sleep(2 * self.settings.heartbeat_interval / 5)
        self._epochs = {key: self._redis.fence(key) for key in keys}

    def _drain(self, keys: Sequence[str]) -> tuple[Cargo, dict[str, ShardView]]:
        """Raises ``_NotYetError`` until every reader has handled every event that was sent to these shards."""
        views = self._redis.look(keys)
        pause = self._pause()
        if pause is None or {key: view.epoch for key, view in views.items()} != self._epochs:
            raise _InterruptedError("Redis was emptied or restarted" if pause else "the pause was lifted")
        groups = {name for view in views.values() for name in view.groups}
        declared = {
            name
            for each in self._running()
            for name in each.declares("consumers")
            if each.reported("declared", "consumers", name).get("stream") == self.stream
        }
        for name in sorted(groups | declared):
            if not all(view.groups.get(name, not view.length) for view in views.values()):
                raise _NotYetError(f"the consumer group {name} has not handled all events; is it running?")
        self._settle(keys)
        cargo = self._pack(keys, str(pause.since), views)
        for name in cargo.states:
            for key, view in views.items():
                header, running = self._redis.saved(key, name)
                at_end = not view.length or entry_order(header.position) >= entry_order(view.last_id)
                if not at_end or (running and header.epoch != view.epoch):
                    raise _NotYetError(
                        f"the projection {name} has not saved all events; start it, or delete its keys"
                        f" (*:projection:{name}) if that version is out of use"
                    )
        return self._with_states(cargo, keys, len(keys)), views

    def _settle(self, keys: Sequence[str]) -> None:
        """Mark what was sent, because a new shard would not recognise it. Then make sure that nothing is lost."""
        rows = self._unsent(keys)
        for key in keys:
            ours = [row for row in rows if row.stream_key == key]
            for start in range(0, len(ours), 500):
                some, skips = ours[start : start + 500], self.settings.on_dead_letter == "skip"
                entries = self._redis.entries_of(key, [(row.event_id, row.replays if skips else 0) for row in some])
                self._store.mark({row.id: entry for row, entry in zip(some, entries, strict=True) if entry})
        self.check_for_losses()
        rows = self._unsent(keys)
        self._refuse_repairs(rows)
        if any(row.status == Status.IN_PROGRESS for row in rows):
            raise _NotYetError("a poller still holds events")
        store = VerificationStore(self.database)
        checked = store.read()
        if any(key not in checked.shards or checked.shards[key].epoch != self._epochs[key] for key in keys) or any(
            row.stream_key in self._epochs for page in store.published(checked.checked, checked.now) for row in page
        ):
            raise _NotYetError("the published events have not all been found in Redis")
        self._refuse_if_impossible(keys)

    def _unsent(self, keys: Sequence[str]) -> list[Unsent]:
        rows = self._store.unsent(keys, _MAX_UNSENT)
        if len(rows) == _MAX_UNSENT:
            raise _InterruptedError(f"{_MAX_UNSENT:,} events or more wait in the outbox")
        return rows

    def _refuse_repairs(self, rows: Sequence[Unsent]) -> None:
        if any(row.entry_id and not row.replays and row.status != Status.DEAD_LETTER for row in rows):
            raise _InterruptedError("events that Redis has lost wait for a worker")

    # The states of projections

    def _pack(self, keys: Sequence[str], change: str, views: Mapping[str, ShardView]) -> Cargo:
        """A cargo that names the groups and the projections, without their states."""
        names = sorted(self._redis.projections(keys))
        saved = [(name, self._redis.saved(key, name)) for name in names for key in keys]
        bases = [number for _, each in saved for number in (*each.header.basis[:1], each.header.saved)]
        basis = max([*bases, *(entry_order(view.last_id)[0] for view in views.values())]) + 1
        groups = sorted({name for view in views.values() for name in view.groups})
        running = sorted({name for name, each in saved if each.running})
        return Cargo(change, groups, {name: {} for name in names}, running, basis)

    def _with_states(self, cargo: Cargo, keys: Sequence[str], shards: int) -> Cargo:
        """If two shards have a channel's state, the one that it belongs to among ``shards`` counts."""
        for name, states in cargo.states.items():
            for index, key in enumerate(keys):
                for channel, state in self._redis.states(key, name).items():
                    if channel not in states or shard_of(f"{self.stream}:{channel}", shards) == index:
                        states[channel] = state
        return cargo

    def _fill(self, keys: Sequence[str], shards: int, cargo: Cargo) -> dict[str, str]:
        """Returns the new epochs of these shards. Those beyond the number ``shards`` get no states."""
        if not keys:
            return {}
        homes, others = self._keys(shards), dict.fromkeys(self._redis.projections(keys))
        sorted_out: dict[str, dict[str, dict[str, str]]] = {key: {name: {} for name in cargo.states} for key in homes}
        for name, states in cargo.states.items():
            for channel, state in states.items():
                sorted_out[homes[shard_of(f"{self.stream}:{channel}", shards)]][name][channel] = state
        epochs = {}
        for key in keys:
            self._keep_lock()
            epochs[key] = self._redis.fill(key, cargo, {**others, **sorted_out.get(key, {})})
        return epochs

    # After the switch

    def _finish(self, old: int, new: int, cargo: Cargo | None) -> None:
        keys, deadline = self._keys(max(old, new)), time.monotonic() + self.timeout
        epochs: dict[str, str] = {}

        def move() -> None:
            nonlocal cargo, epochs
            cargo = cargo or self._find_cargo(keys, new)
            while {key: view.epoch for key, view in self._redis.look(keys).items()} != epochs:
                if epochs and time.monotonic() > deadline + self.timeout:
                    raise _NotYetError("Redis loses data again and again")
                self._redis.keep(keys[0], cargo)
                epochs = self._fill(keys, new, cargo)
                self.progress(f"moved {sum(map(len, cargo.states.values())):,} states and {len(cargo.groups)} groups")
            if time.monotonic() < deadline and (late := next(self._late(new, cargo), "")):
                raise _NotYetError(f"{late} does not use the new shards yet")

        self.progress(f"the stream {self.stream} has {new} shards now")
        try:
            self._wait(move, deadline)
            self._keep_lock()
            self._resume()
        except (_NotYetError, BrokerError, ReshardError, SQLAlchemyError) as error:
            raise self._unfinished(error, new) from error
        with contextlib.suppress(BrokerError):
            self._redis.forget(keys[0])

    def _find_cargo(self, keys: Sequence[str], shards: int) -> Cargo:
        pause = self._pause()
        change = str(pause and pause.since)
        if (cargo := self._redis.kept(keys[0], change)) is not None:
            return cargo
        self.progress("Redis has lost data meanwhile; only the states that projections have saved since can be moved")
        return self._with_states(self._pack(keys, change, self._redis.look(keys)), keys, shards)

    def _late(self, shards: int, cargo: Cargo) -> Iterator[str]:
        running = self._running()
        for each in running:
            if each.reported("layouts").get(self.stream, shards) != shards:
                yield f"the process {each.name}"
        for name in cargo.running if running else ():
            if not all(self._redis.saved(key, name).running for key in self._keys(shards)):
                yield f"the projection {name}"

    # Small steps

    def _wait(self, step: Callable[[], None], deadline: float) -> None:
        """Repeat a step until nothing holds it up. One attempt begins after the deadline."""
        said = ""
        while True:
            is_last = time.monotonic() > deadline
            self._keep_lock()
            try:
                return step()
            except (_NotYetError, BrokerUnavailableError) as error:
                if is_last:
                    raise
                if said != (said := str(error)):
                    self.progress(f"waiting: {said}")
            time.sleep(_LOOK_EVERY)

    def _unfinished(self, error: Exception, shards: int) -> ReshardError:
        why = format_error(error) if isinstance(error, SQLAlchemyError) else error
        return ReshardError(f"{why}. Run 'zzol-relay reshard {self.stream} {shards}' again: the stream may be paused")

    def _present(self) -> int:
        layouts = LayoutStore(self.database).all()
        if self.stream not in layouts:
            known = ", ".join(sorted(layouts)) or "none"
            raise ConfigurationError(f"no process has declared the stream {self.stream!r} (known: {known})")
        return layouts[self.stream].shards

    def _pause(self) -> Pause | None:
        return next((each for each in self._pauses.all() if (each.kind, each.name) == ("stream", self.stream)), None)

    def _resume(self) -> None:
        if (pause := self._pause()) and change_of(pause):
            self._pauses.remove("stream", self.stream, self.actor)
            self.progress(f"resumed the stream {self.stream}")
        self._epochs = {}

    def _running(self) -> list[Instance]:
        everybody = InstanceStore(self.database).all()
        return [each for each in everybody if not each.is_silent(self.settings.heartbeat_interval)]

    def _keys(self, shards: int) -> tuple[str, ...]:
        return stream_keys(self.settings.key_prefix, self.stream, shards)
