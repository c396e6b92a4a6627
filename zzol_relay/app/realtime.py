"""``RealTime``: the parts of a relay that run on an event loop."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from zzol_relay import hub as hubs
from zzol_relay.app.forks import detect_fork
from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.clock import Clock
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.deployment.pauses import KnownPauses
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat, ReportedValidationErrors
from zzol_relay.base.errors import ConfigurationError, PausedError, UnknownStreamError
from zzol_relay.base.events.event import Event
from zzol_relay.base.part import Part
from zzol_relay.base.redis.keys import key_among, logical_stream
from zzol_relay.base.reporting.histogram import Histogram
from zzol_relay.base.telemetry import Observer
from zzol_relay.direct.redis.guard import Guards
from zzol_relay.direct.redis.publisher import STALL_TIMEOUT_SECONDS, DirectPublisher, SyncDirectPublisher
from zzol_relay.direct.requests import Requests
from zzol_relay.hub.commands.callback_timer import with_timers
from zzol_relay.hub.private_data.private_fields import PrivateFields
from zzol_relay.hub.sql.blocks import BlockStore
from zzol_relay.hub.sql.channel_log import ChannelLog
from zzol_relay.hub.sql.visits import VisitStore
from zzol_relay.projections import Projection
from zzol_relay.projections.projection import ProjectionDefinition
from zzol_relay.recovery.losses.sql.epochs import stored_epoch
from zzol_relay.subscriptions.redis.reader import LiveReaders
from zzol_relay.subscriptions.shard import SubscriptionState
from zzol_relay.subscriptions.subscription import Feed, Listener, Loss, Subscription
from zzol_relay.typed.declarations import EventTypes
from zzol_relay.typed.private_names import MissedFieldError, other_keys, warning_may_clear

if TYPE_CHECKING:
    from zzol_relay.hub.commands.forwarding import PublishJson

_SECOND_LOOP = (
    "a hub has run on another event loop; call relay.hub() in your lifespan, so that each start has a new hub. Or put"
    ' "with TestClient(app)" into a fixture with scope="session"'
)

_inherited_connections: list[object] = []


class _CurrentDatabase:
    """Forwards to the relay's current ``Database``. A fork replaces that, but hubs and projections outlive the fork."""

    def __init__(self, database: Database) -> None:
        self.current = database
        # Keep the first table objects. In one statement, SQLAlchemy would treat two copies as different tables.
        self.tables = database.tables

    def __getattr__(self, name: str) -> Any:
        return getattr(self.current, name)


@dataclasses.dataclass(slots=True)
class _HubLoops:
    """Prevents a restarted relay from reusing a hub on a second event loop, even if the hub starts first."""

    has_relay_restarted: bool = False
    on_second_loop: set[_HubLifecycle] = dataclasses.field(default_factory=set)

    def on_relay_restart(self) -> None:
        if self.on_second_loop:
            raise ConfigurationError(_SECOND_LOOP)
        self.has_relay_restarted = True


@dataclasses.dataclass(slots=True, eq=False)
class _HubLifecycle:
    """A hub's ``LifecycleListener``. Tells the process about the hub's ``per_user`` rules and whether it's draining."""

    per_user: Mapping[str, str]
    on_hub_state_change: Callable[[object, Mapping[str, str], bool], None]
    running: dict[_HubLifecycle, int]
    draining: set[_HubLifecycle]
    loops: _HubLoops
    has_blocks: Callable[[], bool] = lambda: False
    _first_loop: asyncio.AbstractEventLoop | None = None

    def on_start(self, has_blocks: Callable[[], bool]) -> None:
        detect_fork()
        loop = asyncio.get_running_loop()
        self._first_loop = self._first_loop or loop
        if loop is not self._first_loop:
            if self.loops.has_relay_restarted:
                raise ConfigurationError(_SECOND_LOOP)
            self.loops.on_second_loop.add(self)
        self.has_blocks = has_blocks
        self.running[self] = os.getpid()
        self.on_hub_state_change(self, self.per_user, True)

    def on_drain(self) -> None:
        self.draining.add(self)

    def on_stop(self) -> None:
        self.loops.on_second_loop.discard(self)
        self.running.pop(self, None)
        self.draining.discard(self)
        self.on_hub_state_change(self, self.per_user, False)


class RealTime(Part):
    """Direct publishing, requests, guards, subscriptions and hubs. Each connects when it is first used.

    This part survives restarts and forks, because the application still holds its subscriptions, hubs and projections.
    """

    def __init__(
        self,
        settings: Settings,
        streams: KnownLayouts,
        complete: Callable[[Event], Event],
        pauses: KnownPauses,
        observe: Observer,
        database: Database,
        declare: Callable[[], None],
        event_types: EventTypes,
        on_hub_state_change: Callable[[object, Mapping[str, str], bool], None],
        supervisor: Supervisor,
        relay_name: Callable[[], str],
        clock: Callable[[], Clock],
    ) -> None:
        self._clock = clock
        self._relay_name = relay_name
        self._observe = observe
        self._supervisor = supervisor
        self._pauses = pauses
        self._streams = streams
        self._settings = settings
        self._current_database = _CurrentDatabase(database)
        self._database = cast(Database, self._current_database)
        self._declare = declare
        self._event_types = event_types
        self._on_hub_state_change = on_hub_state_change
        self._complete = complete
        self.callback_durations: dict[str, Histogram] = {}
        self._running_hubs: dict[_HubLifecycle, int] = {}
        """The ID of the process that started each running hub."""
        self.draining_hubs: set[_HubLifecycle] = set()
        """Hubs that have started draining but haven't stopped yet. Any thread may check whether the set is empty."""
        self._build_readers()
        self._build_for_process()

    def _build_for_process(self) -> None:
        """Build the objects that a forked child can't share with its parent."""

        def admit(stream: str) -> None:
            # A direct event has no outbox row, so it can't be held until the pause ends.
            if self._pauses.current and (pause := self._pauses.of("stream", stream)):
                raise PausedError(f"{pause}. The event was not published; '{pause.resume_command}' lifts the pause")

        settings = self._settings
        streams = self._streams
        complete = self._complete
        observe = self._observe
        event_types = self._event_types
        self.hub_loops = _HubLoops()
        self._is_closed = False
        self.direct = DirectPublisher(settings, streams, complete, observe, admit, event_types.check, self._clock)
        self.direct_sync = SyncDirectPublisher(settings, streams, complete, observe, admit, event_types.check)
        self.direct_stall_tolerant = SyncDirectPublisher(
            settings, streams, complete, observe, admit, event_types.check, stall_timeout=STALL_TIMEOUT_SECONDS
        )
        """The channel layer's publisher. It keeps waiting when Redis stalls, so it needs its own connections."""
        self.guards = Guards(settings, observe)
        self._build_requests()
        streams.watch(lambda name: self._feeds[name].reshard(streams[name].shards))

    def _build_readers(self) -> None:
        self._readers = LiveReaders(self._settings, self._supervisor)
        self._feeds = {
            name: Feed(self._settings, stream, self._observe, self._readers) for name, stream in self._streams.items()
        }
        self._subscriptions: weakref.WeakSet[Subscription] = weakref.WeakSet()
        self._hubs: weakref.WeakSet[hubs.Hub] = weakref.WeakSet()
        # Projections are mappings and therefore unhashable, so they can't go in a WeakSet.
        self._projection_refs: list[weakref.ref[Projection[Any]]] = []

    def _build_requests(self) -> None:
        self.requests = Requests(
            self._settings,
            functools.partial(self.direct.publish, once=True),
            self.subscribe,
            self._complete,
            self._observe,
            lambda name: self._streams[name].shards,
        )

    @property
    def _projections(self) -> list[Projection[Any]]:
        return [projection for ref in self._projection_refs if (projection := ref()) is not None]

    def subscribe(
        self, stream: str, listeners: Sequence[Listener], on_loss: Callable[[Loss], None], *, batch: bool = False
    ) -> Subscription:
        """Create a subscription. All subscriptions share one connection, or one for each shard in a cluster."""
        subscription = Subscription(self._feed(stream), listeners, on_loss, batch=batch)
        self._subscriptions.add(subscription)
        return subscription

    def projection(self, name: str, stream: str, **options: Any) -> Projection[Any]:
        feed = self._feed(stream)
        definition: ProjectionDefinition[Any] = ProjectionDefinition(name=name, **options)
        projection = Projection(definition, self._streams[stream], feed, self._publish, self._database)
        self._projection_refs = [weakref.ref(each) for each in (*self._projections, projection)]
        return projection

    async def _publish(self, event: Event, **options: Any) -> str:
        """Publish for a projection. Look up the publisher on each call, because a fork replaces it."""
        return await self.direct.publish(event, **options)

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        suspicions = [each for hub in tuple(self._hubs) for each in hubs.suspicions_of(hub)]
        return replace(
            heartbeat,
            suspicions=(*heartbeat.suspicions, *suspicions),
            validation_errors=self._validation_errors(),
            overloaded=any(hubs.is_overloaded(hub) for hub in tuple(self._hubs)),
            # Report read positions, because resharding waits for subscriptions to finish reading the old shards.
            reads={stream: self._positions_in(stream) for stream in self._pauses.resharding()},
        )

    def _validation_errors(self) -> dict[str, ReportedValidationErrors]:
        """Return state validation errors by projection name."""
        found = {projection.name: projection._validation_errors() for projection in self._projections}
        return {
            name: ReportedValidationErrors(**dataclasses.asdict(each))
            for name, each in found.items()
            if each is not None
        }

    def _positions_in(self, stream: str) -> dict[str, str]:
        states = self.subscription_states()
        return {each.stream_key: each.position for each in states if logical_stream(each.stream_key) == stream}

    def subscription_states(self) -> tuple[SubscriptionState, ...]:
        return self._readers.states()

    def keep_inherited_connections(self) -> None:
        """In a forked child, keep every object that may hold connections from being garbage collected.

        The child shares the event loop's epoll descriptor with its parent, so closing these connections here would stop
        the parent's I/O notifications too.
        """
        readers = (*self._feeds.values(), *self._subscriptions, *self._hubs, *self._projections)
        _inherited_connections.append((self.direct, self.requests, self.guards, *readers))

    def hub(
        self,
        authenticator: hubs.ClientAuthenticator,
        callbacks: hubs.Callbacks,
        inputs: Mapping[str, Any],
        *,
        forward: PublishJson,
        **options: Any,
    ) -> hubs.Hub:
        feeds = [self._feed(stream) for stream in dict.fromkeys(authenticator.streams)]
        durable = [feed.stream for feed in feeds if self._streams[feed.stream].durable]
        options["rules"].check_record_joins(self._streams)
        for stream, rules in options["rules"].by_stream.items():
            callbacks.check_rules(stream, rules, durable=stream in durable)
        private = {stream: each.per_user for stream, each in options["rules"].by_stream.items() if each.per_user}
        warnings = {stream: self._check_per_user(stream, field, callbacks) for stream, field in private.items()}
        callbacks = dataclasses.replace(callbacks, inputs=self._input_readers(inputs, callbacks, options["rules"]))
        callbacks = with_timers(callbacks, self.callback_durations)
        per_user = {feed.stream: private.get(feed.stream, "") for feed in feeds}
        context = hubs.HubContext(
            relay_name=self._relay_name,
            clock=self._clock,
            observe=self._observe,
            supervisor=self._supervisor,
            forward=forward,
            read_stored_epoch=functools.partial(stored_epoch, self._database),
            # A hub may start before its relay, so the channel log may have to store the stream declarations itself.
            channel_log=ChannelLog(self._database, self._settings, self._declare if durable else lambda: None),
            durable_streams=durable,
            other_private_keys={
                (stream, name): other_keys(data_type, field)
                for stream, field in private.items()
                for name, data_type in self._event_types.events.get(stream, {}).items()
            },
            private_fields=PrivateFields(
                self._database, self._settings, lambda: [each.per_user for each in self._running_hubs.copy()]
            ),
            visits=hubs.Visits(VisitStore(self._database, self._key_of)),
            blocks=BlockStore(self._database),
            lifecycle=_HubLifecycle(
                per_user, self._on_hub_state_change, self._running_hubs, self.draining_hubs, self.hub_loops
            ),
        )
        hub = hubs.Hub(feeds, authenticator, callbacks, context=context, **options)
        for stream, warning in warnings.items():
            if warning is not None:
                until_seen = warning_may_clear(self._event_types.events.get(stream, {}), private[stream])
                hubs.per_user_validator_of(hub).warn_of_name(stream, warning, until_seen=until_seen)
        self._hubs.add(hub)
        return hub

    def _check_per_user(self, stream: str, field: str, callbacks: hubs.Callbacks) -> str | None:
        """Check that a ``per_user`` rule names the field that holds the private data.

        Raise ``ConfigurationError`` if the rule definitely misses the field, or return a warning if it might. With a
        ``render`` callback, which could move or remove the field, even a definite miss is only a warning.
        """
        try:
            warning = self._event_types.check_per_user(stream, field)
        except MissedFieldError as error:
            if callbacks.render is None:
                raise
            return f"unless render moves or removes the field, {error}"
        is_declared = stream in self._event_types.events
        return warning if is_declared else hubs.field_name_warning(stream, field)

    def _input_readers(
        self, inputs: Mapping[str, Any], callbacks: hubs.Callbacks, rules: hubs.Rulebook
    ) -> dict[str, Callable[[bytes], Any]]:
        """Return the functions that parse client input into models, by stream name."""
        if not isinstance(inputs, Mapping) or None in inputs.values():
            raise ConfigurationError("inputs must map stream names to models, as in inputs={'room': Roll | Cheer}")
        if inputs and callbacks.publish is None:
            raise ConfigurationError(
                "the hub has inputs, but clients can't publish to it; pass publish=Forward() or a publish callback"
            )
        for stream in inputs:
            if stream not in rules.by_stream:
                raise ConfigurationError(f"inputs: {stream!r} is not one of the streams ({', '.join(rules.by_stream)})")
        forward_type = callbacks.publish.type if isinstance(callbacks.publish, hubs.Forward) else None
        readers = {}
        for stream, its_rules in rules.by_stream.items():
            if its_rules.publish == "nobody":
                continue
            reader = self._event_types.input_reader(stream, inputs.get(stream), forward_type)
            if reader is None:
                continue
            if its_rules.binary:
                raise ConfigurationError(f"the inputs of {stream!r} have a model, so the stream cannot be binary")
            readers[stream] = reader
        return readers

    async def close(self, deadline: float = math.inf) -> None:
        """Stop everything, and publish what ``publish_soon`` has queued.

        Guards have until ``deadline``, a ``time.monotonic()`` value, to mark finished side effects as complete.
        """
        self._is_closed = True
        await self.requests.close()
        for hub in tuple(self._hubs):
            await hub.stop()
        for projection in self._projections:
            await projection.stop()
        for subscription in tuple(self._subscriptions):
            await subscription.stop()
        await self.direct.close()
        await self.guards.close(deadline)

    def reopen(self, pauses: KnownPauses) -> None:
        """Prepare for a restart, possibly on a different event loop."""
        self._pauses = pauses
        # The synchronous stop() leaves readers running. Drop those whose event loop has closed, as they can't deliver.
        has_closed_loop = any(feed.shards and feed.loop and feed.loop.is_closed() for feed in self._feeds.values())
        had_dead_readers = self._forget_dead_readers()
        if had_dead_readers or has_closed_loop or self._is_closed:
            self._build_requests()
        self._is_closed = False
        self.direct.reopen()
        self.direct_sync.reopen()
        self.direct_stall_tolerant.reopen()

    def after_fork(self, streams: KnownLayouts, pauses: KnownPauses, database: Database) -> None:
        """Switch to the new process's parts. Whatever was started in this process keeps running."""
        self._streams = streams
        self._pauses = pauses
        self._current_database.current = database
        # Reset these in place, because hubs that were created before the fork refer to them.
        for durations in self.callback_durations.values():
            durations.reset()
        if any(feed.has_resumable_subscription() for feed in self._feeds.values()):
            # A daemon may resume its parent's event loop, so leave the parent's readers intact.
            self._build_readers()
        else:
            self._forget_dead_readers()
        self._build_for_process()
        for lifecycle, pid in self._running_hubs.copy().items():
            if pid == os.getpid():
                self._on_hub_state_change(lifecycle, lifecycle.per_user, True)
            else:
                del self._running_hubs[lifecycle]
                self.draining_hubs.discard(lifecycle)

    def hubs_have_blocks(self) -> bool:
        """Return whether every running hub has read the blocks, and so admits clients. Thread-safe."""
        return all(hub.has_blocks() for hub in tuple(self._running_hubs))

    def _forget_dead_readers(self) -> bool:
        """Drop the readers of closed event loops and parent processes. Return True if there were any.

        Keep their feeds, which the application's subscriptions and projections refer to.
        """
        were_dead = [feed.forget_dead() for feed in self._feeds.values()]
        # Also drop the hubs and projections that were left running there, since they can't be stopped from here.
        self._hubs = weakref.WeakSet(hub for hub in self._hubs if not _is_stranded(hub))
        self._projection_refs = [weakref.ref(each) for each in self._projections if not _is_stranded(each)]
        return any(were_dead)

    def _key_of(self, channel: str) -> str:
        return key_among(self._streams.keys_of(channel.partition(":")[0]), channel)

    def _feed(self, stream: str) -> Feed:
        if stream not in self._feeds:
            raise UnknownStreamError(stream, tuple(self._feeds))
        return self._feeds[stream]


def _is_stranded(reader: hubs.Hub | Projection[Any]) -> bool:
    """Return whether a hub or projection was left running on a closed event loop or in a parent process."""
    return bool(reader._tasks) and reader._origin is not None and reader._origin.is_gone
