"""Run the resharding steps in order.

``drafts`` pauses the stream and prepares the new shards. Until the first shard is installed, any failure cancels the
change. After that, it can only roll forward: install the remaining shards, update the shard count in the database, and
lift the pause. Progress can be inferred from the pause and the shards, so the next call can finish an interrupted run.

Moved entries are sealed: the loss check ignores them (see ``given_up_until``) until ``moved_rows`` has updated their
outbox rows, or the change is canceled. That happens before the stream resumes, unless the pause would get too long.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.database.identity import read_identity
from zzol_relay.base.deployment.pauses import Pause, reshard_counts
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.deployment.sql.pauses import PauseStore
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError, ConfigurationError, ReshardError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.formats import UnknownFormatError
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.recovery.moves.current_redis import why_not_current
from zzol_relay.recovery.partners import has_entries, recent_deployments, shards_by_deployment
from zzol_relay.reshard.drafts import POLL_INTERVAL_SECONDS, Change, Drafts, HasLostOffset, StartAgainError, change_id
from zzol_relay.reshard.key_prefix import require_key_prefix
from zzol_relay.reshard.moved_rows import update_moved_rows
from zzol_relay.reshard.redis.shards import ReshardPlan, ShardMover, States
from zzol_relay.reshard.sql import ReshardStore

_MAX_SHARDS = 1024
_CLOCK_TOLERANCE_SECONDS = 1.0
"""The clocks of a cluster's nodes always differ a little."""


@dataclasses.dataclass
class Resharding:
    """A single ``Relay.reshard`` call. ``check_for_losses`` verifies that all published events are still in Redis."""

    database: Database
    servers: Servers
    settings: Settings
    check_for_losses: Callable[[], object]
    has_lost_offset: HasLostOffset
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

    def run(self) -> bool:
        """Finish any interrupted change, then make the requested one. Return False if there was nothing to do."""
        keys = self._keys(self._current_shards())
        with self._store.lock(self.stream) as self._check_lock:
            require_key_prefix(self.database, self.stream, self.settings.key_prefix, self._redis.inspect(keys))
            self._require_current_redis()
            interrupted = self._find_pause()
            if interrupted:
                change = self._change(*reshard_counts(interrupted))
                self.progress(f"a change from {len(change.old)} to {len(change.new)} shards was interrupted")
                with contextlib.suppress(StartAgainError):
                    self._finish(change, interrupted, plan=None, states={})
            self._cancel()
            current = self._current_shards()
            if current != self.shards:
                self._require_no_partner(current)
                self._require_clock_past_entries(current)
                self._run_attempts(self._change(current, self.shards))
            return self._update_outbox() or bool(interrupted) or current != self.shards

    def _require_current_redis(self) -> None:
        reason = why_not_current(self.database, self.servers, self.settings)
        if reason:
            raise ReshardError(reason)

    def _require_no_partner(self, current: int) -> None:
        """Refuse to reshard if a partner (a deployment with a different database) publishes to this stream.

        The partner's database would keep the old shard count, and we can neither pause the partner nor update its
        outbox rows. A partner that only reads the stream can catch up by running its own resharding afterward.
        """
        own_id, own_database = read_identity(self.database, create=False)
        for partner in recent_deployments(self.servers, self.settings, own_id, own_database):
            if self.stream not in partner.streams:
                continue
            its_shards = shards_by_deployment(self.servers, self.settings).get(partner.id, {}).get(self.stream)
            keys = stream_keys(self.settings.key_prefix, self.stream, current)
            if its_shards != self.shards and has_entries(self.servers, self.settings, partner, keys):
                raise ReshardError(
                    f"another deployment (database {partner.database}) also publishes to the stream {self.stream}, and"
                    " would keep using the old shards. Instead of resharding, declare a new stream with the new shard"
                    " count in every deployment. If you have already resharded that database, start its worker first."
                    " If that deployment is gone for good, wait an hour and try again"
                )

    def _require_clock_past_entries(self, current: int) -> None:
        """Refuse if moved entries would have IDs from the future, which can keep a later loss from being repaired."""
        try:
            views = self._redis.inspect(self._keys(current))
            now_ms = min(self._redis.now(key) for key in self._keys(self.shards))
        except BrokerError:
            # The attempt that follows waits for Redis, or reports the error.
            return
        newest_ms, _ = max(entry_order(view.newest) for view in views.values())
        behind = (newest_ms - now_ms) / 1000
        if behind > _CLOCK_TOLERANCE_SECONDS:
            raise ReshardError(
                f"the Redis clock is behind the newest entry of the stream {self.stream}, so a later data loss could"
                f" not be repaired. Correct the clock, or wait {math.ceil(behind):,} seconds, and try again"
            )

    def _check_for_losses(self) -> None:
        # If we were connected to the wrong Redis, every event would appear to be lost.
        self._require_current_redis()
        self.check_for_losses()

    def _update_outbox(self) -> bool:
        """Update outbox rows and stored procedures after the stream has resumed. Return whether anything changed."""
        keys = self._keys(self.shards)
        try:
            rows = self._update_rows(keys)
            # This update waits for open transactions. Until it completes, the stored procedures still write rows for
            # the old shards, and the poller corrects them.
            return self._store.update_procedures(self.stream, keys) or rows > 0
        except (BrokerError, ReshardError, SQLAlchemyError) as error:
            raise ReshardError(
                f"{_why(error)}. The stream works with its new shards, but run 'zzol-relay reshard {self.stream}"
                f" {self.shards}' again, so that the outbox and the stored procedures are brought up to date"
            ) from error

    def _update_rows(self, keys: Sequence[str], paused_for: str = "") -> int:
        rows = update_moved_rows(self.database, self._redis, keys, self._check_lock, paused_for)
        if rows:
            self.progress(f"updated {rows:,} rows of the outbox")
        return rows

    def _run_attempts(self, change: Change) -> None:
        while True:
            drafts = Drafts(
                change,
                database=self.database,
                servers=self.servers,
                settings=self.settings,
                check_for_losses=self._check_for_losses,
                has_lost_offset=self.has_lost_offset,
            )
            try:
                try:
                    pause, plan, states = drafts.prepare(self.actor)
                except (Exception, KeyboardInterrupt) as error:
                    is_transient = isinstance(error, StartAgainError | BrokerUnavailableError)
                    if not is_transient or isinstance(error, UnknownFormatError):
                        self._give_up(error)
                    raise
                return self._finish(change, pause, plan, states)
            except (StartAgainError, BrokerUnavailableError) as error:
                if change.has_timed_out():
                    self._give_up(error)
                change.report_waiting(error)
                if drafts.begun:
                    with contextlib.suppress(BrokerUnavailableError):
                        self._cancel()
            time.sleep(POLL_INTERVAL_SECONDS)

    def _give_up(self, error: BaseException) -> None:
        """Cancel the change, and raise ``ReshardError`` unless the error is an interrupt or a bug."""
        try:
            with contextlib.suppress(BrokerError):
                self._cancel()
        except (SQLAlchemyError, ReshardError):
            raise self._unfinished(error, self.shards) from error
        if isinstance(error, ReshardError | BrokerError | SQLAlchemyError):
            raise ReshardError(f"{_why(error)}. The shards of {self.stream} were not changed") from error

    def _cancel(self) -> None:
        if self._find_pause():
            self._check_lock()
            self._store.undo_seal(self._keys(self._current_shards()))
        self._resume()
        self._redis.discard(self._keys(1)[0])

    def _finish(self, change: Change, pause: Pause, plan: ReshardPlan | None, states: Mapping[str, States]) -> None:
        """Install the drafts and resume the stream.

        Raise ``StartAgainError`` if no shard has been installed yet and the drafts may be incomplete.
        """
        change.begin_waiting(again=True)
        try:
            while True:
                try:
                    plan = self._install(change, pause, plan, states)
                    self._wait_for_processes(change, pause, plan, states)
                    self._install(change, pause, plan, states)
                    # Don't keep the stream paused for a database error. The next update reports it.
                    with contextlib.suppress(SQLAlchemyError):
                        self._update_rows(change.new, paused_for=change_id(pause))
                    return self._resume()
                except BrokerUnavailableError as error:
                    if change.has_timed_out():
                        raise
                    change.report_waiting(error)
                    time.sleep(POLL_INTERVAL_SECONDS)
        except StartAgainError:
            raise
        except (BrokerError, ReshardError, SQLAlchemyError) as error:
            raise self._unfinished(error, len(change.new)) from error

    def _wait_for_processes(
        self, change: Change, pause: Pause, plan: ReshardPlan | None, states: Mapping[str, States]
    ) -> None:
        """Wait briefly for running processes to switch to the new shards.

        Timing out isn't an error: a process may be dead, and a slow one merely receives its first events late.
        """
        until = time.monotonic() + min(self.timeout, 2 * self.settings.heartbeat_interval)
        while time.monotonic() < until:
            late = next(self._not_yet_switched(change, plan), "")
            if not late:
                return
            change.report_waiting(f"{late} does not use the new shards yet")
            time.sleep(POLL_INTERVAL_SECONDS)
            self._install(change, pause, plan, states)

    def _install(
        self, change: Change, pause: Pause, own: ReshardPlan | None, states: Mapping[str, States]
    ) -> ReshardPlan | None:
        """Install the remaining shards, including any that Redis has since lost, and switch the shard count.

        Return the plan, or None if ``own`` is None and Redis has lost the stored plan.
        """
        self._check_lock()
        views = self._redis.inspect(change.all)
        ours = change_id(pause)
        done = {key: view.installed for key, view in views.items() if view.installed and view.installed.change == ours}
        switched = self._current_shards() == len(change.new)
        has_all_drafts = own is not None and all(view.drafted == own for view in views.values())
        if not done and not switched and not has_all_drafts:
            raise StartAgainError("Redis was emptied or restarted")
        plan = own or max(done.values(), key=lambda each: len(each.projections), default=None)
        if plan is None:
            self.progress("Redis has lost the moved entries and projection states")
            return None
        for key in change.all:
            if key in done:
                continue
            drafted = views[key].drafted
            if drafted is None or drafted.change != ours:
                self.progress(f"Redis has lost the data that was moved to the shard {key}")
                self._redis.draft(key, plan, states.get(key), "")
                drafted = self._redis.inspect([key])[key].drafted or plan
            self._check_lock()
            self._redis.install(key, drafted, retired=key not in change.new)
        if not switched:
            self._store.switch(
                self.stream, old=change.old, new=change.new, groups=plan.groups, moved=plan.moved, actor=self.actor
            )
            self.progress(f"the stream {self.stream} has {len(change.new)} shards now")
        return plan

    def _not_yet_switched(self, change: Change, plan: ReshardPlan | None) -> Iterator[str]:
        running = change.running()
        shards = len(change.new)
        for each in running:
            if each.heartbeat.layouts.get(self.stream, shards) != shards:
                yield f"the process {each.name}"
        if plan is None or not running:
            return
        for name in plan.running:
            if not all(self._redis.saved(key, name).running for key in change.new):
                yield f"the projection {name}"

    def _change(self, old: int, new: int) -> Change:
        return Change(
            stream=self.stream,
            old=self._keys(old),
            new=self._keys(new),
            timeout=self.timeout,
            progress=self.progress,
            check_lock=self._check_lock,
            running=lambda: self._store.running(self.settings.heartbeat_interval),
        )

    def _unfinished(self, error: BaseException, shards: int) -> ReshardError:
        return ReshardError(
            f"{_why(error)}. The stream may be paused until you run 'zzol-relay reshard {self.stream} {shards}' again"
        )

    def _current_shards(self) -> int:
        layouts = LayoutStore(self.database).all()
        if self.stream not in layouts:
            known = ", ".join(sorted(layouts)) or "none"
            raise ConfigurationError(f"no process has declared the stream {self.stream!r} (known: {known})")
        return layouts[self.stream].shards

    def _find_pause(self) -> Pause | None:
        return next((each for each in self._pauses.all() if (each.kind, each.name) == ("reshard", self.stream)), None)

    def _resume(self) -> None:
        self._check_lock()
        if self._pauses.remove("reshard", self.stream, self.actor):
            self.progress(f"lifted the pause of the stream {self.stream}")

    def _keys(self, shards: int) -> tuple[str, ...]:
        return stream_keys(self.settings.key_prefix, self.stream, shards)


def _why(error: BaseException) -> str:
    if isinstance(error, SQLAlchemyError):
        return f"database: {format_error(error)}"
    return str(error) or "interrupted"
