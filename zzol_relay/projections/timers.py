"""Timers: events that a projection publishes at a time determined by a channel's state.

Timers are computed from the state, so every process knows about them and they need no storage of their own. All
processes give a timer's event the same ID, which lets Redis deduplicate it.

The ID is a hash that includes the timer's JSON, which can differ between equal timers: a ``float`` field that holds 30
comes back from a snapshot as 30.0. Every process therefore takes the ID from the *reloaded* timer, which is computed
from the state as a snapshot would restore it. Earlier releases hash the timer that they hold, so Redis also
deduplicates the event under that ID, its *alias*.

The *owner* is the process that holds the shard's lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import Any, NamedTuple, Self

import msgspec

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.config.parsing.times import to_timestamp
from zzol_relay.base.errors import BrokerUnavailableError, PausedError, PublishUncertainError
from zzol_relay.base.events.client_json import encode_for_client
from zzol_relay.base.events.data import EncodedData, decode_data, encode_like_event_data
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import Event

_ENCODER = msgspec.json.Encoder(enc_hook=encode_like_event_data, order="deterministic")
_NAMESPACE = uuid.UUID("6f1d3c0e-5b57-4c0b-9a43-1f0c7a2e8d64")
_NON_OWNER_DELAY_MS = 250
"""How long other processes wait for the owner to fire a timer first. This only avoids redundant Redis commands."""
_RETRY_MS = 500
_REPEAT_MS = 4_000
"""Republish a fired timer at this interval for as long as the state still has it, in case Redis lost the event."""
_MAX_SLEEP_MS = 60_000
"""Recompute the remaining time from Redis's clock at least this often, because clocks drift."""


class _TimerFields(NamedTuple):
    at: int
    type: str
    data: Any = None
    stream: str | None = None


class Timer(_TimerFields):
    """An event that a projection publishes at a scheduled time.

    ::

        def timers(auction):
            return [] if auction.sold else [Timer(auction.ends, "ended")]

    Two timers in the same channel count as the same timer if all of their fields are equal.

    Args:
        at (int | datetime): When to publish the event, on Redis's clock: Unix milliseconds, or a timezone-aware time.
        type: The event's type.
        data: The event's data.
        stream: The stream to publish to, using the same channel key. By default, the event goes to the state's own
            channel.
    """

    __slots__ = ()

    def __new__(cls, at: int | datetime, type: str, data: Any = None, stream: str | None = None) -> Self:
        if isinstance(at, datetime):
            at = round(to_timestamp("at", at) * 1000)
        return tuple.__new__(cls, (at, type, data, stream))


class Clock:
    """Estimates Redis's clock. Latency makes every reading too low, so the highest recent offset is the best one."""

    def __init__(self) -> None:
        self._offsets: deque[float] = deque(maxlen=5)

    def set(self, milliseconds: int) -> None:
        """Add a recent reading of Redis's clock."""
        self._offsets.append(milliseconds - time.monotonic() * 1000)

    def now(self) -> int:
        """Return Redis's time in Unix milliseconds, or this machine's time if Redis was never reached."""
        return int(time.monotonic() * 1000 + max(self._offsets) if self._offsets else time.time() * 1000)


@dataclasses.dataclass(slots=True)
class _Schedule:
    """The timers of one channel, and the handle or task that fires them."""

    timers: tuple[Timer, ...]
    next_at: int
    """When the timer that is being waited for or fired is due."""
    runner: asyncio.TimerHandle | asyncio.Task[None] = dataclasses.field(init=False)

    def has_same_start(self, timers: tuple[Timer, ...]) -> bool:
        """Return whether ``timers`` differ only in those that are due after ``next_at``."""
        old = [timer for timer in self.timers if timer.at <= self.next_at]
        new = [timer for timer in timers if timer.at <= self.next_at]
        return old == new


class Timers:
    """Schedules one shard's timers. ``failed`` is a callback that logs and counts an error.

    Most timers are replaced before they are due, so a channel waits with a cheap ``call_later()`` handle, and gets a
    task only when its first timer is due. ``reload`` takes a channel's key and returns its reloaded timers.
    """

    def __init__(
        self,
        name: str,
        stream: str,
        publish: Callable[..., Awaitable[str]],
        failed: Callable[[str, Exception], None],
        reload: Callable[[str], Sequence[Timer]] = lambda key: (),
    ) -> None:
        self.clock = Clock()
        self.owner = False
        self._name = name
        self._stream = stream
        self._publish = publish
        self._failed = failed
        self._reload = reload
        self._running: dict[str, _Schedule] = {}

    def set(self, key: str, timers: tuple[Timer, ...]) -> None:
        """Replace the timers of a channel."""
        schedule = self._running.get(key)
        if schedule is not None and schedule.timers == timers:
            return
        now = self.clock.now()
        if schedule is not None:
            if timers and schedule.next_at <= now and schedule.has_same_start(timers):
                # Let the due timer fire. If we started over, a timer that moves with every event could starve it.
                schedule.timers = timers
                return
            del self._running[key]
            schedule.runner.cancel()
        if timers:
            schedule = _Schedule(timers, min([timer.at for timer in timers]))
            self._running[key] = schedule
            self._wait(key, schedule, now)

    def clear(self) -> None:
        """Cancel all timers."""
        for key in tuple(self._running):
            self.set(key, ())

    async def stop(self) -> None:
        """Cancel all timers, and wait for their tasks to finish."""
        tasks = [each.runner for each in self._running.values() if isinstance(each.runner, asyncio.Task)]
        self.clear()
        await end_tasks(tasks)

    def _wait(self, key: str, schedule: _Schedule, now: int | None = None) -> None:
        remaining_ms = schedule.next_at - (now or self.clock.now())
        callback = self._wait if remaining_ms > _MAX_SLEEP_MS else self._start
        seconds = min(remaining_ms, _MAX_SLEEP_MS) / 1000
        schedule.runner = asyncio.get_running_loop().call_later(seconds, callback, key, schedule)

    def _start(self, key: str, schedule: _Schedule) -> None:
        schedule.runner = start_task(self._run(key, schedule), name="zzol-relay-timer")

    async def _run(self, key: str, schedule: _Schedule) -> None:
        given = None
        timers: list[Timer] = []
        due: list[int] = []
        while True:
            if schedule.timers is not given:
                given = schedule.timers
                unchanged = len([timer for timer in timers if timer.at <= schedule.next_at])
                timers = sorted(given, key=lambda timer: timer.at)
                due[unchanged:] = [timer.at for timer in timers[unchanged:]]
                reloaded = None
            schedule.next_at = min(due)
            first = due.index(schedule.next_at)
            remaining_ms = due[first] - self.clock.now()
            if remaining_ms <= 0 and not self.owner:
                remaining_ms += _NON_OWNER_DELAY_MS
            if remaining_ms > 0:
                await asyncio.sleep(min(remaining_ms, _MAX_SLEEP_MS) / 1000)
                continue
            if reloaded is None:
                # This may encode and decode the whole state, so wait until a timer really fires.
                reloaded = self._reload(key)
            delay = _REPEAT_MS
            try:
                await self._fire(key, timers[first], self._reloaded_id(key, timers, first, reloaded))
            except (BrokerUnavailableError, PublishUncertainError, PausedError):
                # The relay already reports outages and pauses. Retry this timer before later ones to keep their order.
                await asyncio.sleep(_RETRY_MS / 1000)
                continue
            except Exception as error:
                self._failed("the event of a timer cannot be published", error)
                delay = _MAX_SLEEP_MS
            due[first] = self.clock.now() + delay

    def _channel(self, key: str, timer: Timer) -> str:
        return f"{timer.stream or self._stream}:{key}"

    def _event_id(self, key: str, timer: Timer) -> uuid.UUID:
        """Hash the timer. Never change the result, or timers would fire twice during an upgrade."""
        fields = (self._name, self._channel(key, timer), timer.at, timer.type, _encode(timer.data))
        return uuid.uuid5(_NAMESPACE, repr(fields))

    def _reloaded_id(self, key: str, timers: list[Timer], index: int, reloaded: Sequence[Timer]) -> uuid.UUID | None:
        """Return the ID of ``timers[index]`` after a reload, or None if that is its own ID or no timer equals it."""
        timer = timers[index]
        ids = []
        for each in _equal_timers(timer, reloaded):
            # A timer that can't be encoded never fires, so there is no ID to agree on.
            with contextlib.suppress(Exception):
                ids.append(self._event_id(key, each))
        if not ids or self._event_id(key, timer) in ids:
            return None
        # Equal timers can be different events, such as those with the data 0 and False. Pair them in order.
        earlier = timers[:index].count(timer)
        return ids[min(earlier, len(ids) - 1)]

    async def _fire(self, key: str, timer: Timer, reloaded_id: uuid.UUID | None = None) -> None:
        channel = self._channel(key, timer)
        data = encode_for_client(timer.data, _ENCODER)
        own_id = self._event_id(key, timer)
        event_id = reloaded_id or own_id
        while True:
            event = Event(channel, timer.type, EncodedData(data, timer.data), event_id=event_id)
            if event_id == own_id:
                entry = await self._publish(event, once=True)
            else:
                entry = await self._publish(event, once=True, alias=str(own_id))
            early_ms = timer.at - entry_order(entry)[0]
            if early_ms <= 0 or timer.stream not in (None, self._stream):
                return
            # The event was added too early, because Redis's clock was set back. The projection may ignore it, so
            # publish it again at the right time, with a new ID to get past deduplication.
            event_id = uuid.uuid5(event_id, entry)
            own_id = uuid.uuid5(own_id, entry)
            await asyncio.sleep(max(early_ms, _RETRY_MS) / 1000)


def _encode(data: Any) -> bytes:
    return _ENCODER.encode(data)


def _equal_timers(timer: Timer, candidates: Sequence[Timer]) -> list[Timer]:
    """Return the candidates that equal ``timer``. This avoids encoding them, because a state can have many timers."""
    equal = [each for each in candidates if each == timer]
    if equal:
        return equal
    # Compare JSON values instead, because a reload can turn a list into a tuple.
    plain = _with_json_values(timer)
    for each in candidates:
        with contextlib.suppress(Exception):
            if each.at == timer.at and _with_json_values(each) == plain:
                equal.append(each)
    return equal


def _with_json_values(timer: Timer) -> Timer:
    return Timer(timer.at, timer.type, decode_data(_encode(timer.data)), timer.stream)
