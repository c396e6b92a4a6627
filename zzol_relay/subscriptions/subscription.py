"""Subscriptions, which broadcast a stream's new entries to every subscribing process.

Runs on asyncio. A relay's subscriptions share one reader per shard, which runs only while at least one of them needs
that shard.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple, Self

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.background.loop_origin import LoopOrigin
from zzol_relay.base.background.stopping import shield_from_cancel_scopes
from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.background.user_code import CALLBACK_ERRORS
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry, is_repeat
from zzol_relay.base.redis.epochs import EpochCause, loss_reason
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.base.telemetry import DataLossDetected, EntriesMissed, ListenerFailed, Observer
from zzol_relay.subscriptions.redis.reader import LiveReaders
from zzol_relay.subscriptions.seen_events import RecentEvents
from zzol_relay.subscriptions.shard import LiveShard

_log = get_logger("zzol_relay.subscription")

_running: set[Subscription] = set()
"""Strong references to started subscriptions, whose tasks could otherwise be garbage collected."""

Listener = Callable[[str, Sequence[Entry]], None]
"""Called on the event loop with the stream name and one shard's new entries, in order. It must return quickly."""

Loss = DataLossDetected | EntriesMissed
"""The reason why a subscription can't deliver some of a shard's entries."""


def is_suspected_loss(loss: Loss) -> bool:
    """Return whether the loss is unconfirmed: after a restart or resharding, Redis still has everything we read."""
    return isinstance(loss, DataLossDetected) and loss.reason == loss_reason(EpochCause.RESTART)


class _Follower(NamedTuple):
    follow: Callable[[], None]
    on_demand: bool
    origin: LoopOrigin


class Feed:
    """Distributes the entries from one stream's shards to its subscriptions. Several feeds can share ``readers``."""

    def __init__(
        self, settings: Settings, stream: Stream, observe: Observer, readers: LiveReaders | None = None
    ) -> None:
        self.settings = settings
        self.stream = stream.name
        self.keys = stream_keys(settings.key_prefix, stream.name, stream.shards)
        self.observe = observe
        self.readers = readers or LiveReaders(settings)
        self.shards: dict[str, LiveShard] = {}
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the subscriptions run on."""
        self.has_projection = False
        """Whether a projection reads this feed. If so, even repeats may change this process's in-memory state."""
        self._retention = stream.retention
        self._recent = RecentEvents()
        self._holds: Counter[str] = Counter()
        self._followers: dict[Subscription, _Follower] = {}
        """The running subscriptions. They receive entries in the order in which they were started."""
        self._by_origin: dict[LoopOrigin, set[Subscription]] = {}
        """The same subscriptions by event loop, so that starting one checks each loop instead of each subscription."""

    def join(self, subscription: Subscription, *, follow: Callable[[], None], on_demand: bool) -> None:
        """Start passing entries and losses to ``subscription``, and call ``follow`` after each resharding."""
        origin = self._current_origin()
        self._by_origin.setdefault(origin, set()).add(subscription)
        self._followers[subscription] = _Follower(follow, on_demand, origin)

    def leave(self, subscription: Subscription) -> None:
        """Undo ``join``."""
        origin = self._followers.pop(subscription).origin
        on_same_loop = self._by_origin[origin]
        on_same_loop.remove(subscription)
        if not on_same_loop:
            del self._by_origin[origin]

    def reshard(self, shards: int) -> None:
        """Switch to a new number of shards. Thread-safe."""
        if shards != len(self.keys):
            self.keys = stream_keys(self.settings.key_prefix, self.stream, shards)
            if self.loop is not None:
                # The loop may be closed.
                with contextlib.suppress(RuntimeError):
                    self.loop.call_soon_threadsafe(self._apply_reshard)

    def hold(self, key: str, *, since: float | None = None) -> LiveShard:
        """Keep reading a shard until every ``hold`` has a matching ``release``. See ``LiveShard`` for ``since``."""
        if key not in self.shards:
            shard = LiveShard(
                key,
                self._distribute,
                self._report,
                self.observe,
                retention=self._retention,
                since=since,
                stream_events=self._recent,
            )
            self.readers.add(shard)
            self.shards[key] = shard
        self._holds[key] += 1
        return self.shards[key]

    def release(self, key: str) -> None:
        """Undo one ``hold``."""
        self._holds[key] -= 1
        if not self._holds[key]:
            self.readers.remove(self.shards.pop(key))
        if not self.shards:
            self._recent = RecentEvents()

    def has_resumable_subscription(self) -> bool:
        """Return whether a parent process left a subscription on an event loop that this process can still run."""
        return any(origin.is_resumable for origin in tuple(self._by_origin))

    def has_subscription_on_other_loop(self) -> bool:
        """Return whether a subscription was started on an event loop other than the running one."""
        loop = asyncio.get_running_loop()
        return any(origin.loop is not loop for origin in tuple(self._by_origin))

    def forget_dead(self) -> bool:
        """Drop the shards and subscriptions of closed event loops and parent processes. Return True if there were any.

        The subscriptions are marked as stopped and can be restarted.
        """
        dead = {shard for shard in tuple(self.shards.values()) if self.readers.forget_if_dead(shard)}
        if not dead and not any(origin.is_gone for origin in tuple(self._by_origin)):
            return False
        followers = self._followers.copy()
        abandoned = [each for each, follower in followers.items() if each._is_cut_off(dead, follower.origin)]
        if not dead and not abandoned:
            return False
        for subscription in abandoned:
            subscription._abandon()
        for key, shard in tuple(self.shards.items()):
            if shard in dead:
                del self.shards[key]
                del self._holds[key]
        if not self.shards:
            self._recent = RecentEvents()
        return True

    def _current_origin(self) -> LoopOrigin:
        """Return the origin that the subscriptions on the running event loop share."""
        loop = asyncio.get_running_loop()
        for origin in tuple(self._by_origin):
            if origin.loop is loop and not origin.is_inherited:
                return origin
        return LoopOrigin()

    def _apply_reshard(self) -> None:
        # The first subscription to open a shard decides where reading starts. Notify on-demand subscriptions last,
        # because they would open new shards at the end, and the others need the earlier entries too.
        for follower in sorted(self._followers.values(), key=lambda each: each.on_demand):
            follower.follow()
        for shard in self.shards.values():
            self.readers.check_soon(shard)

    def _report(self, loss: Loss) -> None:
        for subscription in tuple(self._followers):
            subscription.lost(loss)

    def _distribute(self, key: str, entries: Sequence[Entry]) -> None:
        for subscription in tuple(self._followers):
            subscription.deliver(key, entries)


class Subscription:
    """Delivers every entry added after ``start()`` to each listener, once and in order within each shard.

    A subscription resumes automatically after a Redis restart, failover or outage, and after resharding. Redis can lose
    entries if it is emptied, is restored from an older copy, or fails over to a lagging replica. The subscription then
    reports ``DataLossDetected`` and rereads the shard from the beginning, skipping the entries that it has already
    delivered. When the poller resends the lost events, you receive only the ones you missed. Events that an operator
    resends are delivered again, with ``replayed`` set.

    ``on_loss`` is called before any newer entry is delivered. It receives ``DataLossDetected`` if Redis has lost
    entries or might have, which includes every restart, failover and resharding. It receives ``EntriesMissed`` if
    entries were trimmed before they were read.

    Each call of a listener receives a list with one entry, so that an exception affects no other entry. With ``batch``,
    it receives a whole batch instead. A failed call is counted in ``listener_errors`` and isn't repeated. The first
    failure in each batch is logged. At most one batch (500 entries) per shard is held in memory.

    With ``by_shard``, listeners receive the shard key instead of the stream name. With ``on_demand``, the subscription
    reads only the shards that you ``open``, and ``on_reshard`` tells you when the stream has been resharded. With
    ``repeats``, listeners receive every entry that is resent after Redis data loss, including duplicates.
    """

    def __init__(
        self,
        feed: Feed,
        listeners: Sequence[Listener],
        on_loss: Callable[[Loss], None] = lambda loss: None,
        *,
        batch: bool = False,
        by_shard: bool = False,
        on_demand: bool = False,
        repeats: bool = False,
        on_reshard: Callable[[], None] = lambda: None,
    ) -> None:
        self.stream = feed.stream
        self.listener_errors = 0
        self._listeners = tuple(_checked(listener) for listener in listeners)
        refuse_async(on_loss=on_loss)
        self._on_loss = on_loss
        self._batch = batch
        self._by_shard = by_shard
        self._feed = feed
        self._on_demand = on_demand
        self._repeats = repeats
        self._on_reshard = on_reshard
        self._keys = feed.keys
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._open: dict[str, LiveShard] = {}
        # Our start position in each shard whose shared reader was lagging when we started. After stop(), this holds our
        # final positions instead.
        self._min_positions: dict[str, str] = {}
        self._started = False
        self._started_at = 0.0

    def add(self, listener: Listener) -> None:
        """Add a listener, which receives every entry delivered from now on."""
        self._listeners = (*self._listeners, _checked(listener))

    def remove(self, listener: Listener) -> None:
        """Remove a listener. Do nothing if it isn't registered."""
        self._listeners = tuple(kept for kept in self._listeners if kept != listener)

    @property
    def positions(self) -> dict[str, str]:
        """The ID of the last entry read, by shard key. The ID is ``""`` if Redis was never reached."""
        return {key: self.position(key) for key in self._feed.keys}

    @property
    def epochs(self) -> dict[str, str]:
        """The epoch of each shard reached so far, by shard key. A new epoch means that entries may have been lost."""
        return {key: shard.epoch for key, shard in self._open.items() if shard.epoch}

    @property
    def ends(self) -> dict[str, str]:
        """The last entry ID in each shard as of its reader's latest check, by shard key."""
        return {key: shard.last for key, shard in self._open.items()}

    def position(self, key: str) -> str:
        """Return the last entry ID read from a shard, or ``""`` if it isn't open or Redis was never reached."""
        read = self._open[key].position if key in self._open else ""
        if key in self._min_positions:
            return max(self._min_positions[key], read, key=entry_order)
        return read

    def epoch(self, key: str) -> str:
        """Return a shard's epoch, or ``""`` if the shard isn't open or Redis was never reached."""
        return self._open[key].epoch if key in self._open else ""

    def end(self, key: str) -> str:
        """Return a shard's last entry ID as of the latest check, or ``""`` if the shard isn't open."""
        return self._open[key].last if key in self._open else ""

    def _is_behind(self) -> bool:
        """Return whether the last read of any healthy shard was full, so that more entries may be waiting."""
        return any(shard.read_was_full and not shard.error for shard in self._open.values())

    async def open(self, key: str) -> None:
        """Start reading a shard. Once this returns, every entry after ``position(key)`` is delivered.

        If the relay is already reading the shard, delivery starts at that reader's position. Otherwise, it starts at
        the end of the shard. It is safe to call this method repeatedly or concurrently, and to cancel it.

        Raises ``BrokerUnavailableError`` if the shard can't be read or the subscription isn't running.
        """
        if self._started and key not in self._open:
            shard = self._feed.hold(key)
            try:
                if not shard.position:
                    await shard.next_attempt()
                if not shard.position:
                    raise BrokerUnavailableError(f"{key} cannot be read: {shard.error}")
                self._attach(key)
            finally:
                self._feed.release(key)
        if not self._started:
            raise BrokerUnavailableError(f"{key} cannot be read: the subscription is not running")

    def close(self, key: str) -> None:
        """Stop delivering a shard's entries. An ``open`` call that is already in progress still opens the shard."""
        self._min_positions.pop(key, None)
        if self._open.pop(key, None):
            self._feed.release(key)

    async def start(self) -> Self:
        """Start reading from the end of the stream, in background tasks on the running event loop.

        If Redis is available, every entry added after this method returns is delivered. If Redis is unavailable, the
        method still returns. Once Redis is back, the subscription delivers the entries added since this call, as
        measured by Redis's clock.
        """
        self._feed.forget_dead()
        if not self._started:
            self._warn_of_other_loops()
            self._started = True
            self._started_at = time.monotonic()
            _running.add(self)
            self._min_positions = {}
            self._feed.loop = asyncio.get_running_loop()
            self._keys = self._feed.keys
            self._feed.join(self, follow=self._apply_reshard, on_demand=self._on_demand)
            try:
                if not self._on_demand:
                    await self._open_all()
            except BaseException:
                await self.stop()
                raise
        return self

    async def stop(self) -> None:
        """Stop reading. No listener is called after this method returns. It is safe to call more than once."""
        _running.discard(self)
        if self._started:
            self._started = False
            self._feed.leave(self)
            ended = {} if self._on_demand else self.positions
            for key in tuple(self._open):
                self.close(key)
            self._min_positions = ended
            checks = list(self._checks.values())
            self._checks = {}
            with shield_from_cancel_scopes():
                await end_tasks(checks)
                await self._feed.readers.wait_closed()

    def _warn_of_other_loops(self) -> None:
        if self._feed.has_subscription_on_other_loop():
            _log.warning(
                "this relay already reads the stream on another event loop, so listeners may run in that loop's thread"
                " and stop when it closes; make one relay per loop",
                extra={"stream": self.stream},
            )

    def _is_cut_off(self, dead: set[LiveShard], origin: LoopOrigin) -> bool:
        """Return whether one of the subscription's shards is ``dead``, or it has none and its event loop is gone."""
        if self._open:
            return not dead.isdisjoint(self._open.values())
        return origin.is_gone

    def _abandon(self) -> None:
        """Mark the subscription as stopped without using its event loop, which is gone."""
        _running.discard(self)
        self._started = False
        self._feed.leave(self)
        self._min_positions = {} if self._on_demand else self.positions
        self._open = {}
        self._checks = {}

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    def deliver(self, key: str, entries: Sequence[Entry]) -> None:
        """Pass the entries from one read to the listeners. Called by ``Feed``."""
        if key not in self._open:
            return
        begin = self._min_positions.get(key)
        if begin is not None:
            if entry_order(entries[0].id) <= entry_order(begin):
                entries = [entry for entry in entries if entry_order(entry.id) > entry_order(begin)]
            if not entries:
                return
            # We have passed our start position, so stop filtering. From now on, a lower ID can only belong to a new
            # entry added after Redis data loss.
            del self._min_positions[key]
        if self._open[key].has_repeats and not self._repeats:
            entries = [entry for entry in entries if not is_repeat(entry)]
            if not entries:
                return
        name = key if self._by_shard else self.stream
        for listener in self._listeners:
            self._call(listener, name, entries)

    def _call(self, listener: Listener, name: str, entries: Sequence[Entry]) -> None:
        has_failed = False
        calls = [entries] if self._batch else ([entry] for entry in entries)
        for given in calls:
            if listener not in self._listeners:
                return
            try:
                # Every reader in the process shares the batch, so give each listener a list that it may change.
                listener(name, [*given])
            except CALLBACK_ERRORS as error:
                self._count(error)
                if not has_failed:
                    _log.error(
                        "a listener raised an exception; these entries won't be redelivered to it",
                        exc_info=redacting_exc_info(error, *(entry.data for entry in given)),
                        extra={"stream": self.stream, "first": given[0].id, "entries": len(given)},
                    )
                has_failed = True

    def lost(self, loss: Loss) -> None:
        """Pass a loss to ``on_loss``. Called by ``Feed``."""
        if loss.stream_key not in self._open:
            return
        try:
            self._on_loss(loss)
        except CALLBACK_ERRORS as error:
            self._count(error)
            _log.exception("the on_loss callback raised an exception", extra={"stream": self.stream})

    async def _open_all(self) -> None:
        """Open every shard at its end.

        A reader that is already running may be lagging. Its backlog predates this subscription and must be skipped, so
        ask Redis where the shard ends. If that query fails, start at the reader's position instead.
        """
        feed = self._feed
        keys = self._keys
        running = list(feed.shards.values())
        shards = [feed.hold(key) for key in keys]
        try:
            ends = await feed.readers.ends(running) if running else {}
            for shard in shards:
                if not shard.position and not shard.error:
                    await shard.next_attempt()
            for shard in shards:
                if entry_order(ends.get(shard.key, "")) > entry_order(shard.position):
                    self._min_positions[shard.key] = ends[shard.key]
                self._attach(shard.key)
        finally:
            for key in keys:
                feed.release(key)
        if keys != self._keys:
            self._check_former(keys)

    def _attach(self, key: str, *, since: float | None = None) -> None:
        if self._started and key not in self._open:
            self._open[key] = self._feed.hold(key, since=since)

    def _apply_reshard(self) -> None:
        old = self._keys
        self._keys = self._feed.keys
        if old == self._keys:
            return
        if not self._on_demand:
            for key in self._keys[len(old) :]:
                self._attach(key, since=self._started_at)
            self._check_former(old)
        try:
            self._on_reshard()
        except Exception as error:
            self._count(error)
            _log.exception(
                "the on_reshard callback failed after the stream was resharded", extra={"stream": self.stream}
            )

    def _check_former(self, former: Sequence[str]) -> None:
        for key in former:
            if key in self._checks:
                self._checks.pop(key).cancel()
            if key in self._open:
                check = self._check_after_change(self._open[key], len(former))
                self._checks[key] = start_task(check, name=f"zzol-relay-subscription-retire-{key}")

    async def _check_after_change(self, shard: LiveShard, former_count: int) -> None:
        """Check a shard that was open when the shard count changed.

        Report a suspected loss if the change didn't start a new epoch. If the shard is no longer in use, read it to the
        end and close it.
        """
        await shard.next_attempt()
        while shard.error:
            await shard.next_attempt()
        if shard.check.shards == former_count:
            # Redis still has the previous shard count, so the count changed because the database lost the commit that
            # recorded a resharding.
            self.lost(DataLossDetected(shard.key, loss_reason(EpochCause.RESTART)))
            # Publishers aren't paused in this case, so give each of them time to learn the new shard count.
            await asyncio.sleep(self._feed.settings.heartbeat_interval)
            await shard.next_attempt()
        while shard.key not in self._keys:
            if not shard.error and entry_order(shard.position) >= entry_order(shard.last):
                self.close(shard.key)
                return
            await shard.next_attempt()

    def _count(self, error: BaseException) -> None:
        self.listener_errors += 1
        self._feed.observe(ListenerFailed(self.stream, repr(error)))


# These helpers are internal. They aren't methods, because that would add them to ``Subscription``'s public API.


def has_projection(subscription: Subscription) -> bool:
    """Return whether a projection in this process reads the same stream."""
    return subscription._feed.has_projection


def is_behind(subscription: Subscription) -> bool:
    """Return whether the last read of any healthy shard was full, so that more entries may be waiting."""
    return subscription._is_behind()


def is_trimmed(subscription: Subscription, key: str, entry_id: str) -> bool:
    """Return whether an entry was gone at the shard's latest check. If the shard isn't open, assume so."""
    shard = subscription._open.get(key)
    return shard is None or shard.has_trimmed(entry_id)


def _checked(listener: Listener) -> Listener:
    refuse_async(listener=listener)
    return listener
