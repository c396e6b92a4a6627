"""Run consumers on demand in a test, until they are idle."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from weakref import WeakKeyDictionary

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.parsing.times import Duration, to_timeout
from zzol_relay.base.errors import ConfigurationError, DeadLetterError
from zzol_relay.base.telemetry import (
    ConsumerDeadLettered,
    ConsumerFailed,
    DeadLettered,
    LoopFailed,
    PublishFailed,
    TelemetryEvent,
)
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue
from zzol_relay.testing.clock import running_clock
from zzol_relay.testing.publishing import count_unpublished

_POLL_INTERVAL_SECONDS = 0.005
_FULL_RUN_INTERVAL_SECONDS = 0.25
"""How often to call ``run_once`` while there is nothing to publish. It also checks for data loss, which is slow."""
_MAX_REPLAYS = 1000

consumer_checks: WeakKeyDictionary[Relay, Callable[[Relay], None]] = WeakKeyDictionary()
"""For a framework whose consumers the relay doesn't know: a function that raises an error if there are any."""


def check_consumers(relay: Relay) -> None:
    if check := consumer_checks.get(relay):
        check(relay)


async def run_consumers(relay: Relay, *, timeout: Duration = 10.0) -> None:
    """Publish all committed events, and run the relay's consumers until they have nothing left to handle.

    The consumers also handle direct events, replayed dead letters, and any events that handlers record. Handlers may be
    ``def`` or ``async def``. You don't need to start the relay, and you can call this function repeatedly. In a
    synchronous test, use ``asyncio.run(run_consumers(relay))``. A ``rate`` applies only if the relay is started.

    Raises ``AssertionError`` as soon as a handler fails or raises ``RetryLater``; the next call retries that event,
    whatever its backoff is.
    Also raises ``AssertionError``, with the reason, if work remains after ``timeout`` seconds. Raises
    ``ConfigurationError`` if the relay has no consumers.
    """
    with running_clock():
        await _run_consumers(relay, to_timeout("timeout", timeout))


async def _run_consumers(relay: Relay, timeout: float) -> None:
    check_consumers(relay)
    process = process_of(relay)
    if not process.consumers.declared:
        raise ConfigurationError("this relay has no consumers; declare them, or import the module that does")
    process.reopen()
    async with tracking_progress(relay) as progress:
        # End any backoff in a started relay's consumers. If their event loop is blocked, progress.wait() reports it.
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                for runner in process.consumers.runners:
                    await runner.end_waits()
        async with process.consumers.running():
            await progress.wait(timeout)


@asynccontextmanager
async def tracking_progress(
    relay: Relay, *, waits_for_backoff: bool = True, allow_failures: bool = False
) -> AsyncIterator[Progress]:
    """Watch the relay's consumers within the block. Without ``waits_for_backoff``, a waiting event isn't work."""
    process = process_of(relay)
    # Load the pauses and shard counts now, because consumers don't start without them.
    await asyncio.to_thread(process.deployment.refresh)
    progress = Progress(relay, waits_for_backoff=waits_for_backoff, allow_failures=allow_failures)
    await asyncio.to_thread(progress.track_replays)
    async with AsyncExitStack() as stack:
        for group in progress.groups:
            stack.push_async_callback(group.close)
        process.observers.add(progress.observe)
        stack.callback(process.observers.remove, progress.observe)
        yield progress


class Progress:
    """Finds out whether the consumers of a relay are done."""

    def __init__(self, relay: Relay, *, waits_for_backoff: bool, allow_failures: bool) -> None:
        self._waits_for_backoff = waits_for_backoff
        self._allows_failures = allow_failures
        self._relay = relay
        settings = relay.settings
        self._dead_letters = DeadLetterQueue(process_of(relay).database)
        self._consumers = process_of(relay).consumers.declared
        self.groups = [
            Group(settings, key, name)
            for name, consumer in self._consumers.items()
            for key in process_of(relay).streams.keys_of(consumer.stream.name)
        ]
        self._positions: list[str] | None = None
        """Each group's last-read entry ID at the previous poll, or None if that poll found work."""
        self._full_run_at = 0.0
        self._replays: set[int] = set()
        self._failure = ""
        self._last_error = ""

    def observe(self, event: TelemetryEvent) -> None:
        if isinstance(event, ConsumerFailed | ConsumerDeadLettered):
            self._failure = self._failure or f"consumer {event.consumer!r} has failed: {event.error}"
        elif isinstance(event, LoopFailed | PublishFailed | DeadLettered):
            self._last_error = event.error

    async def wait(self, timeout: float) -> None:
        """Poll until the consumers are idle.

        A handler may record an event during a poll, so two consecutive polls must find the same offsets and no work.
        """
        deadline = time.monotonic() + timeout
        self._positions = None
        self._full_run_at = 0.0
        while True:
            process_of(self._relay).consumers.flush_deferred()
            work = await self._work_left()
            before: list[str] | None = self._positions
            self._positions = None if work else [await group.last_read() for group in self.groups]
            if self._failure and not self._allows_failures:
                raise AssertionError(self._failure)
            for name, reason in process_of(self._relay).consumers.waiting().items():
                if self._waits_for_backoff:
                    raise AssertionError(f"consumer {name!r} waits: {reason}")
            if not work and self._positions == before:
                return
            if time.monotonic() >= deadline:
                raise AssertionError(f"the consumers are not done after {timeout:g} s: {self._reason(work)}")
            await asyncio.sleep(_POLL_INTERVAL_SECONDS)

    async def _work_left(self) -> str:
        """Describe the first piece of unfinished work, or return '' if there is none."""
        # Don't publish until the groups exist, or a consumer with start="end" would miss the test's events.
        for group in self.groups:
            if not await group.exists():
                return f"consumer {group.name!r} has not begun"
        if work := await asyncio.to_thread(self._work_in_database):
            return work
        for group in self.groups:
            state = await group.state()
            # Events that are fetched from the outbox aren't in the pending list.
            unfinished = state.pending or int(await group.needs_outbox())
            if not (state.lag or self._waits_for_backoff) and self._only_waits(group, unfinished):
                continue
            if unfinished or state.lag or state.behind:
                return f"consumer {group.name!r} has not handled all events of {group.key}"
        return ""

    def _only_waits(self, group: Group, pending: int) -> bool:
        runners = process_of(self._relay).consumers.runners
        return any(pending and each.name == group.name and each.only_waits(group.key, pending) for each in runners)

    def _work_in_database(self) -> str:
        # Wait for replays before publishing, because their handlers may record events.
        if self.track_replays():
            return "replayed dead letters are not handled yet"
        self._detect_failed_replays()
        # The last poll needs a full run, because consumers also look idle if Redis has lost their entries.
        may_be_last = self._positions is not None
        if not may_be_last and time.monotonic() < self._full_run_at:
            process_of(self._relay).scheduled.run_once(always=True)
            if not count_unpublished(self._relay):
                return ""
        self._relay.run_once()
        self._full_run_at = time.monotonic() + _FULL_RUN_INTERVAL_SECONDS
        unpublished = count_unpublished(self._relay)
        return f"{unpublished} events are still unpublished" if unpublished else ""

    def track_replays(self) -> bool:
        """Remember the pending replays, and return whether there are any."""
        found = [id_ for name in self._consumers for id_ in self._dead_letters.open_replays(name, _MAX_REPLAYS)]
        self._replays.update(found)
        return bool(found)

    def _detect_failed_replays(self) -> None:
        """Detect replays that became dead letters again. No telemetry reports these."""
        while self._replays:
            with suppress(DeadLetterError):
                dead = self._relay.consumer_dead_letters.show(self._replays.pop())
                self._failure = f"consumer {dead.consumer!r} has failed: {dead.last_error}"

    def _reason(self, work: str) -> str:
        reasons = [work or "new events keep coming", *map(str, self._relay.paused())]
        if self._last_error:
            reasons.append(f"the last error was {self._last_error}")
        return "; ".join(reasons)
