"""``Projection``: an in-memory materialized view of a stream, with one state per channel.

The application's ``apply`` function returns a pair: the new state, and an arbitrary result called the *outcome*.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from typing import Any, Generic, Self, TypeVar

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.background.loop_origin import LoopOrigin
from zzol_relay.base.background.stopping import shield_from_cancel_scopes
from zzol_relay.base.background.tasks import TaskSet, end_tasks, start_task
from zzol_relay.base.background.user_code import CALLBACK_ERRORS
from zzol_relay.base.config.parsing.times import Duration, to_timeout
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import BrokerUnavailableError, ConfigurationError, InvalidEventError, PublishUncertainError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import Event, event_of
from zzol_relay.base.events.event_defaults import complete
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import key_among
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.base.telemetry import ListenerFailed
from zzol_relay.projections.lost_states import LostStates, accepted_until
from zzol_relay.projections.redis.store import ProjectionStore
from zzol_relay.projections.shard import Context, ProjectionShard
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.projections.state_type import StateType, ValidationErrors
from zzol_relay.projections.states import Apply, Change
from zzol_relay.projections.timers import Timer, Timers
from zzol_relay.subscriptions.subscription import Feed, Loss, Subscription

S = TypeVar("S")

_log = get_logger("zzol_relay.projection")

_SNAPSHOT_INTERVAL_SECONDS = 10.0
"""How often changed states are saved. One fifth of the stream's retention period is used instead if that is shorter."""
_MAX_REMEMBERED_CHANGES = 20_000
_MIN_CHANGES_PER_SHARD = 1_000
"""The shards split ``_MAX_REMEMBERED_CHANGES`` evenly, but each can remember at least this many changes."""
_REPORT_REFUSED_SECONDS = 3600.0
"""Rejected events are reported to operators until this long after the most recent rejection."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ProjectionDefinition(Generic[S]):
    """The application's arguments to ``Relay.projection``."""

    name: str
    version: int
    incomplete_version: int | None
    incomplete_start: str | None = None
    state: type[S]
    apply: Apply[S]
    timers: Callable[[S], Iterable[Timer]] | None
    on_change: Callable[[Change[S]], None] | None
    in_use: Callable[[str], bool] | None
    restore: Callable[[S], S] | None


class Projection(Mapping[str, S]):
    """A mapping from each channel key in a stream to that channel's state. Create one with ``Relay.projection``.

    ::

        async with relay, auctions:
            change = await auctions.publish("auction:vase", "bid", {"price": 30})
            print(change.outcome, auctions["vase"].price)

    Read a projection like a dict. It contains only the channels whose shards are loaded in this process.

    Attributes:
        errors (int): How many times your functions raised an exception or returned a state of the wrong type.
    """

    def __init__(
        self,
        definition: ProjectionDefinition[S],
        stream: Stream,
        feed: Feed,
        publish: Callable[..., Awaitable[str]],
        database: Database,
    ) -> None:
        refuse_async(
            apply=definition.apply,
            timers=definition.timers,
            on_change=definition.on_change,
            in_use=definition.in_use,
            restore=definition.restore,
        )
        self.name = definition.name
        self.errors = 0
        self._feed = feed
        feed.has_projection = True
        self._publish = publish
        self._apply = definition.apply
        self._timers = definition.timers
        self._on_change = definition.on_change
        self._type = StateType(definition.state, definition.restore)
        self._refused = ValidationErrors(0, 0, "", "")
        self._refused_at = -math.inf
        self._store = ProjectionStore(feed.settings, definition.name, definition.version)
        self._subscription = Subscription(
            feed,
            [self._receive],
            self._lost,
            batch=True,
            by_shard=True,
            on_demand=True,
            repeats=True,
            on_reshard=self._apply_reshard,
        )
        interval = min(_SNAPSHOT_INTERVAL_SECONDS, stream.retention / 5 or _SNAPSHOT_INTERVAL_SECONDS)
        history = ProjectionHistory(database, feed.settings, definition.name, definition.version)
        accepted = 0.0 if definition.incomplete_start is None else accepted_until(definition.incomplete_start)
        if definition.version == definition.incomplete_version:
            accepted = math.inf
        self._context = Context(
            name=definition.name,
            version=definition.version,
            may_start_incomplete=definition.version in (1, definition.incomplete_version),
            store=self._store,
            outbox=history.outbox,
            lost_states=LostStates(definition.name, definition.version, accepted, self._store, history),
            feed=feed,
            subscription=self._subscription,
            snapshot_interval=interval,
            keep=lambda: max(_MIN_CHANGES_PER_SHARD, _MAX_REMEMBERED_CHANGES // len(feed.keys)),
            apply=self._apply_safely,
            type=self._type,
            timers=self._timers_of,
            in_use=None if definition.in_use is None else functools.partial(self._is_in_use, definition.in_use),
            awaited_keys=self._awaited_keys,
            changed=self._changed,
            loaded=self._loaded,
            observe=feed.observe,
        )
        self._keys: tuple[str, ...] = ()
        self._shards: dict[str, ProjectionShard[S]] = {}
        self._shard = functools.lru_cache(maxsize=4096)(self._find_shard)
        self._own_events: dict[str, asyncio.Future[Change[S] | None]] = {}
        self._own_event_keys: dict[str, str] = {}
        self._watchers: dict[str, set[asyncio.Event]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._origin: LoopOrigin | None = None
        self._retiring = TaskSet()
        self._apply_reshard()

    async def start(self) -> Self:
        """Load the states and keep them up to date.

        If Redis is unavailable, this method still returns, and the states are loaded once Redis is back. Without
        ``incomplete_version``, the same goes for the database, unless a snapshot was saved since Redis last started.

        Returns:
            This projection.

        Raises:
            ConfigurationError: A snapshot was saved with a different state type, a new projection or ``version`` lacks
                some of the stream's events, or Redis has lost states and no process saves them within 30 seconds.
        """
        if self._tasks and self._origin:
            self._origin.check_repeated_start(f"the projection {self.name!r}")
            return self
        self._origin = LoopOrigin()
        await self._subscription.start()
        self._apply_reshard()
        shards = tuple(self._shards.values())
        rounds = [start_task(shard.next_round()) for shard in shards]
        self._run_shards()
        tasks = tuple(self._tasks.values())
        try:
            for shard, first_round, task in zip(shards, rounds, tasks, strict=True):
                # Also wait on the task, because resharding may cancel it before its first round finishes.
                await asyncio.wait((first_round, task), return_when=asyncio.FIRST_COMPLETED)
                if isinstance(shard.error, ConfigurationError):
                    raise shard.error
                if shard.error is not None:
                    break
        except BaseException:
            for shard in self._shards.values():
                # Keep stop() from saving: the state type may be wrong, and any quarantined states have missed entries.
                shard.states = None
            await self.stop()
            raise
        finally:
            await end_tasks(rounds)
        return self

    async def stop(self) -> None:
        """Stop the projection and save its snapshots. It is safe to call this more than once."""
        with shield_from_cancel_scopes():
            await self._stop()

    async def _stop(self) -> None:
        if self._tasks and self._origin and self._origin.runs_in_another_thread:
            await self._origin.run(self.stop)
            return
        tasks = self._tasks
        self._tasks = {}
        if not tasks:
            return
        await end_tasks([*tasks.values(), *self._retiring])
        await self._subscription.stop()
        for shard in self._shards.values():
            await shard.timers.stop()
        try:
            for shard in self._shards.values():
                await shard.hand_over()
        except Exception as error:
            _log.warning("could not save the last snapshots", extra={"projection": self.name, "error": repr(error)})
        finally:
            self._store.close()
            for shard in self._shards.values():
                shard.forget()
                shard.pre_reshard_states = {}

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    # Reading

    def __getitem__(self, key: str) -> S:
        return self._shard(key).visible[key]

    def __iter__(self) -> Iterator[str]:
        # Until this process learns the current shard count, a shard may contain keys that lookups would route to a
        # different shard. Skip those keys.
        return iter([key for shard in self._shards.values() for key in shard.visible if self._shard(key) is shard])

    def __len__(self) -> int:
        return sum(len(shard.visible) for shard in self._shards.values())

    def values(self) -> ValuesView[S]:
        """Return a copy of the current states."""
        # Faster than the inherited method, which would look up the shard for every key.
        by_key: dict[str, S] = {}
        for shard in self._shards.values():
            by_key |= shard.visible
        return by_key.values()

    @property
    def available(self) -> bool:
        """False while Redis is unavailable. You can still read the states, but they do not change."""
        return all(shard.error is None for shard in self._shards.values())

    def now(self, key: str = "") -> int:
        """Return the current time on the Redis clock that a channel's entries and timers use.

        Args:
            key: The channel's key.

        Returns:
            The time in Unix milliseconds.
        """
        return self._shard(key).timers.clock.now()

    def position(self, key: str) -> str:
        """Return the ID of the last entry applied in a channel's shard.

        Args:
            key: The channel's key.

        Returns:
            The entry ID, or ``""`` if the shard isn't loaded in this process.
        """
        states = self._shard(key).states
        return "" if states is None else states.position

    def rewound_at(self, key: str) -> int:
        """Return when a channel's shard last started over from what Redis had kept, because no process had its states.

        A state from before that time may lack its latest direct events, so compare it with your database.

        Args:
            key: The channel's key.

        Returns:
            The time in Unix milliseconds on Redis's clock. For a shard that was never rewound, this is when Redis
            created it, and resharding counts as a rewind. It is 0 if the shard isn't loaded in this process.
        """
        states = self._shard(key).states
        return 0 if states is None else states.rewound_at

    def change(self, entry: Entry) -> Change[S] | None:
        """Look up the change that a recent entry caused. Use this in a hub's ``render`` function.

        Args:
            entry: An entry from the projection's stream.

        Returns:
            The change, or None if its outcome was falsy.

        Raises:
            LookupError: The entry isn't in this process's recent history.
        """
        states = self._shard(entry.key or "").states
        if states is None or not states.remembers(entry.id):
            raise LookupError(f"the entry {entry.id} is not in the recent history of the projection {self.name!r}")
        return states.recent.get(entry.id)

    async def load(self, key: str, *, until: Callable[[S], object] | None = None, timeout: Duration = 5.0) -> S | None:
        """Return a channel's state, first loading its shard if necessary.

        ::

            auction = await auctions.load("vase", until=lambda auction: auction.sold)

        Args:
            key: The channel's key.
            until: Wait until this function returns true for the state. Use it when another process may be slightly
                ahead of this one.
            timeout: The maximum wait in seconds. After that, the current state is returned even if it doesn't satisfy
                ``until``.

        Returns:
            The state, or None if the channel has none.

        Raises:
            BrokerUnavailableError: The shard wasn't loaded in time, or the projection hasn't been started.
        """
        refuse_async(until=until)
        timeout = to_timeout("timeout", timeout)
        self._shard(key).use(key)

        def is_ready() -> bool:
            loaded = self._shard(key).states is not None
            if not loaded or until is None:
                return loaded
            return key in self and bool(until(self[key]))

        if is_ready():
            return self.get(key)
        changed = asyncio.Event()
        watchers = self._watchers.setdefault(key, set())
        watchers.add(changed)
        try:
            async with asyncio.timeout(timeout):
                while not is_ready():
                    await changed.wait()
                    changed.clear()
        except TimeoutError:
            shard = self._shard(key)
            if shard.states is None:
                why = shard.error or ("it takes longer" if self._tasks else "start it with 'async with'")
                raise BrokerUnavailableError(f"the projection {self.name!r} is not loaded: {why}") from shard.error
        finally:
            watchers.discard(changed)
            if not watchers:
                del self._watchers[key]
        # However long the wait was, give the caller the usual time to start using the channel.
        self._shard(key).use(key)
        return self.get(key)

    # Writing

    async def publish(
        self, channel: str | Event, type: str = "", data: Any = None, *, timeout: Duration = 5.0
    ) -> Change[S]:
        """Publish an event like ``Relay.publish``, and wait until this process has applied it.

        Args:
            channel: A channel in the projection's stream, including its key, or a complete ``Event``.
            type: The event's type.
            data: The event's data.
            timeout: Seconds to wait for the event to be applied. If the shard has to be loaded first, that step has its
                own timeout of the same length.

        Returns:
            The change that the event caused.

        Raises:
            EventError: The event is invalid, or its channel doesn't belong to this projection.
            BrokerUnavailableError: The event wasn't published, for example because ``request_limit`` calls are already
                waiting.
            PublishUncertainError: The event wasn't applied in time, but it may have been published.
        """
        timeout = to_timeout("timeout", timeout)
        event = complete(event_of(channel, type, data))
        key = event.key
        event_id = str(event.event_id)
        if event.stream != self._feed.stream or not key:
            raise InvalidEventError("channel", f"this projection reads channels such as '{self._feed.stream}:KEY'")
        shard = self._shard(key)
        shard.use(key)
        if shard.states is None:
            await self.load(key, timeout=timeout)
        if event_id in self._own_events:
            raise InvalidEventError("event_id", f"another call already waits for the event {event_id}")
        if len(self._own_events) >= self._feed.settings.request_limit:
            raise BrokerUnavailableError("too many events have not come back yet (request_limit); nothing was written")
        loop = asyncio.get_running_loop()
        applied = self._own_events[event_id] = loop.create_future()
        self._own_event_keys[event_id] = key
        timer = loop.call_later(timeout, lambda: None if applied.done() else applied.set_result(None))
        cause = None
        try:
            try:
                await self._publish(event)
            except PublishUncertainError as error:
                # Keep waiting: if only Redis's reply was lost, the subscription will still deliver the event.
                cause = error
            change: Change[S] | None = await applied
        finally:
            timer.cancel()
            del self._own_events[event_id]
            del self._own_event_keys[event_id]
        if change is None:
            raise PublishUncertainError(f"the event {event_id} did not come back within {timeout:g} s") from cause
        return change

    # Called by the subscription and the shards

    def _find_shard(self, key: str) -> ProjectionShard[S]:
        return self._shards[key_among(self._keys, f"{self._feed.stream}:{key}")]

    def _awaited_keys(self) -> set[str]:
        return {*self._watchers, *self._own_event_keys.values()}

    def _apply_reshard(self) -> None:
        """Switch to the stream's current shards. Each serves the previous states until it has loaded its snapshot."""
        keys = self._feed.keys
        old = self._shards
        if keys == self._keys:
            return
        former: dict[str, S] = {}
        last_used: dict[str, float] = {}
        for shard in old.values():
            shard.leave_layout(len(keys))
            former |= shard.pre_reshard_states
            last_used |= shard.last_used
        end = max((shard.pre_reshard_position for shard in old.values()), key=entry_order, default="")
        self._keys = keys
        self._shards = {key: old.get(key) or self._new_shard(key, len(keys)) for key in keys}
        self._shard.cache_clear()
        for shard in self._shards.values():
            shard.pre_reshard_states = {}
            shard.pre_reshard_position = end
            shard.last_used = {}
        for key, state in former.items():
            self._find_shard(key).pre_reshard_states[key] = state
        for key, at in last_used.items():
            self._find_shard(key).last_used[key] = at
        if self._tasks:
            self._run_shards()
            for key in old.keys() - keys:
                task = self._tasks.pop(key)
                task.cancel()
                self._retiring.add(task)
        for key in old.keys() - keys:
            self._subscription.close(key)

    def _new_shard(self, key: str, shards: int) -> ProjectionShard[S]:
        reload = functools.partial(self._reloaded_timers, key)
        timers = Timers(self.name, self._feed.stream, self._publish, self._failed, reload)
        return ProjectionShard(key, shards, self._context, timers)

    def _run_shards(self) -> None:
        for key, shard in self._shards.items():
            if key not in self._tasks:
                self._tasks[key] = self._feed.readers.supervisor.start_task(
                    shard.run(),
                    name=f"zzol-relay-projection-{key}",
                    is_needed=lambda task: task in self._tasks.values(),
                )

    def _receive(self, shard: str, entries: Sequence[Entry]) -> None:
        self._shards[shard].receive(entries)

    def _lost(self, loss: Loss) -> None:
        self._shards[loss.stream_key].lost(loss)

    def _validation_errors(self) -> ValidationErrors | None:
        """Return the validation errors to report in the heartbeat. Thread-safe."""
        shard_states = [shard.states for shard in self._shards.values()]
        quarantined = [states.quarantined for states in shard_states if states and states.quarantined]
        refused = self._refused if time.monotonic() - self._refused_at < _REPORT_REFUSED_SECONDS else None
        if not quarantined:
            return refused
        key, invalid = next(iter(quarantined[0].items()))
        return ValidationErrors(sum(map(len, quarantined)), refused.refused if refused else 0, key, invalid.error)

    def _apply_safely(self, state: S | None, entry: Entry) -> tuple[S | None, Any]:
        try:
            after, outcome = self._apply(state, entry)
        except CALLBACK_ERRORS as error:
            self._failed(f"apply raised; the entry {entry.id} changes nothing", error, entry.data)
            return state, None
        # Validation rejects the same entries in every process, so their states stay identical.
        fault = self._type.validation_error(state, after)
        if fault is not None:
            self._refused = ValidationErrors(0, self._refused.refused + 1, entry.key or "", fault)
            self._refused_at = time.monotonic()
            self._failed(f"the new state does not fit its type; the entry {entry.id} changes nothing", TypeError(fault))
            return state, None
        return after, outcome

    def _is_in_use(self, in_use: Callable[[str], bool], key: str) -> bool:
        try:
            return bool(in_use(key))
        except CALLBACK_ERRORS as error:
            # Don't fail the shard's round, which also renews the lease on its timers and saves its states.
            self._failed("in_use raised; the channel counts as in use", error)
            return True

    def _timers_of(self, state: S | None) -> tuple[Timer, ...]:
        try:
            timers = () if state is None or self._timers is None else tuple(self._timers(state))
            for timer in timers:
                if math.isnan(timer.at):
                    raise ValueError("a timer's time is NaN")
            return timers
        except CALLBACK_ERRORS as error:
            self._failed("the timers function failed; the channel has no timers until its state changes", error)
            return ()

    def _reloaded_timers(self, shard: str, key: str) -> tuple[Timer, ...]:
        """Return the timers of the channel's state as loaded from a snapshot, or none if they can't differ."""
        try:
            state = self._type.reloaded(self._shards[shard].visible[key])
            return () if state is None or self._timers is None else tuple(self._timers(state))
        except CALLBACK_ERRORS:
            # Such a process would have no timers, so there is no ID to agree on.
            return ()

    def _changed(self, entry: Entry, change: Change[S]) -> None:
        if self._on_change is not None:
            try:
                self._on_change(change)
            except CALLBACK_ERRORS as error:
                self._failed("on_change raised", error)
        if self._own_events:
            applied = self._own_events.get(entry.event_id)
            if applied and not applied.done():
                applied.set_result(change)
        for watcher in self._watchers.get(change.key, ()):
            watcher.set()

    def _loaded(self) -> None:
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.set()

    def _failed(self, what: str, error: BaseException, data: object = None) -> None:
        self.errors += 1
        self._feed.observe(ListenerFailed(self._feed.stream, repr(error)))
        about = {"projection": self.name, "reason": what}
        _log.error("a projection's callback failed", exc_info=redacting_exc_info(error, data), extra=about)
