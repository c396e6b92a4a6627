"""Record a consumer's failed attempts for operators, with event payloads redacted."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import uuid
from collections.abc import Collection, Iterator

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.errors import is_outage, log_failure
from zzol_relay.base.database.failed_attempts import (
    BACKEND_OUTAGE,
    FREE_ERRORS,
    RELEASE_WAITS,
    USED_ATTEMPT,
    CallHistory,
    FailedAttempt,
    Success,
    Wait,
)
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.error_report import MAX_ERROR, ErrorReport, redacted_reason, report_error, safe_str
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.consumers.combiner import Combiner
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.failures.stops import stops_if_interrupted
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import decode_or_none, entry_from_dead_letter

_log = get_logger("zzol_relay.consumer")

_MAX_SUCCESSES_PER_WRITE = 100
_UNRECORDED = ErrorReport("RelayError: the outcome of a call that may have succeeded could not be recorded")


class FailureRecorder:
    """Stores one consumer's failures using the relay's own connections, on up to ``threads`` threads."""

    def __init__(self, consumer: Consumer, stores: ConsumerStores, threads: int) -> None:
        self._consumer = consumer
        self._stores = stores
        self._threads = ThreadPool("failures", threads)
        self._attempts: Combiner[FailedAttempt, bool] = Combiner(
            lambda attempts: self._threads.run(stores.failures.record, consumer.name, attempts), threads
        )
        self._successes: dict[str, Received] = {}
        """By event ID, the successful calls of a task that refunds, until their success is stored."""
        self._failing_callbacks: set[str] = set()
        self._has_successes = asyncio.Event()
        self._has_stored = asyncio.Event()

    async def record(
        self,
        received: Received,
        error: Exception | ErrorReport,
        retry_in: float | None,
        *,
        is_backend_outage: bool = False,
    ) -> bool:
        """Record a failed attempt. Returns False if an operator has discarded the event."""
        try:
            report = error if isinstance(error, ErrorReport) else self.report(received, error)
            if is_backend_outage:
                # The discard operation looks for this suffix, so append it after redacting and truncating the text.
                report = _ending_with(report, BACKEND_OUTAGE)
            return await self._store(received, report, retry_in)
        except Exception as problem:
            log_failure(_log, "could not record a failed attempt in the database", problem, event_id=received.event_id)
            return True

    async def record_outage(self, received: Received, error: Exception, retry_in: float) -> bool:
        """Record an apparent outage. Return True if the database responded, in which case the event may be the cause.

        For example, a handler that exceeds ``wait_timeout`` loses its connection on every attempt.
        """
        report = self.report(received, error)
        if is_outage(error):
            report = dataclasses.replace(report, text=Wait.INTERRUPTED.prefix(report.text))
        try:
            await self._store(received, report, retry_in)
        except Exception as problem:
            if not is_unavailable(problem):
                log_failure(_log, "could not record a failed attempt in the database", problem, entry_id=received.id)
            return False
        return True

    async def last_error(self, received: Received, min_attempts: int) -> str | None:
        """Return the event's stored error if it failed at least ``min_attempts`` times. Raise only in an outage."""
        event = decode_or_none(self._consumer, received)
        if event is None or event.event_id is None:
            return None
        read = self._stores.failures.last_error
        try:
            return await self._threads.run(read, self._consumer.name, event.event_id, min_attempts)
        except Exception as problem:
            if is_outage(problem):
                raise
            log_failure(_log, "could not read the last error of an event", problem, entry_id=received.id)
            return None

    async def stops(self, received: Received) -> int:
        """See ``stops_if_interrupted``."""
        return await stops_if_interrupted(self._stores.groups[received.key], received)

    async def begin_giving_up(self, received: Received, error: str) -> CallHistory | None:
        """See ``FailedAttempts.begin_giving_up``. Return None if the entry isn't a valid event."""
        attempt = self._attempt(received, ErrorReport(error), None)
        if attempt is None:
            return None
        if attempt.success is Success.SOME:
            return CallHistory(Success.SOME)
        return await self._threads.run(self._stores.failures.begin_giving_up, self._consumer.name, attempt)

    async def history(self, dead: Replay) -> CallHistory:
        if dead.event_id is None:
            return CallHistory()
        is_unstored = entry_from_dead_letter(dead).event_id in self._successes
        stored = await self._threads.run(self._stores.failures.history, self._consumer.name, dead.event_id)
        return dataclasses.replace(stored, success=Success.SOME) if is_unstored else stored

    async def error_of(self, dead: Replay) -> str:
        return await self._threads.run(self._stores.dead_letters.error_of, dead)

    @contextlib.contextmanager
    def after_success(self, received: Received) -> Iterator[None]:
        """Store the failures in this block together with the fact that the event's call has succeeded."""
        self._failing_callbacks.add(received.event_id)
        try:
            yield
        finally:
            self._failing_callbacks.discard(received.event_id)

    def store_success_soon(self, received: Received) -> None:
        """Keep an event from ever being refunded, because its call has succeeded, or may still, without a record."""
        if self._consumer.refunds_calls:
            self._successes[received.event_id] = received
            self._has_successes.set()

    @property
    def unstored_successes(self) -> Collection[str]:
        return self._successes.keys()

    async def wait_until_stored(self, received: Received) -> None:
        while self._successes and received.event_id in self._successes:
            self._has_stored.clear()
            await self._has_stored.wait()

    async def keep_storing_successes(self) -> None:
        while True:
            await self._has_successes.wait()
            await self.store_successes()
            self._has_successes.clear()

    async def store_successes(self) -> None:
        while some := dict(itertools.islice(self._successes.items(), _MAX_SUCCESSES_PER_WRITE)):
            attempts = [self._attempt(received, _UNRECORDED, None) for received in some.values()]
            store = self._stores.failures.store_successes
            await self._threads.run(store, self._consumer.name, list(filter(None, attempts)))
            for event_id in some:
                del self._successes[event_id]
            self._has_stored.set()

    async def put_back(self, dead: Replay, text: str) -> None:
        """Turn a failed replay back into a dead letter."""
        await self._threads.run(self._stores.dead_letters.fail, dead, text)

    async def due(self, event_ids: Collection[uuid.UUID]) -> Collection[uuid.UUID]:
        """Return the event IDs that are due, including those that an operator has retried or discarded."""
        if not event_ids:
            return ()
        return await self._threads.run(self._stores.failures.due, self._consumer.name, event_ids)

    def text(self, received: Received, error: Exception) -> str:
        """Return the error text shown to operators."""
        return self.report(received, error).text

    def reason(self, received: Received, rejection: Exception) -> str:
        """Return the rejection's reason as it is stored and logged."""
        return redacted_reason(rejection, self.data(received))

    def event_fields(self, received: Received) -> dict[str, str | None]:
        """Return log fields that identify the event, or an empty dict for an invalid entry."""
        event = decode_or_none(self._consumer, received)
        return {} if event is None else {"event_id": str(event.event_id), "channel": event.channel}

    def data(self, received: Received) -> object:
        """Return the payload, which must be redacted from any message about this entry."""
        event = decode_or_none(self._consumer, received)
        return None if event is None else event.data

    async def _store(self, received: Received, report: ErrorReport, retry_in: float | None) -> bool:
        attempt = self._attempt(received, report, retry_in)
        if attempt is None:
            return True
        return await self._attempts.run(attempt)

    def _attempt(self, received: Received, report: ErrorReport, retry_in: float | None) -> FailedAttempt | None:
        event = decode_or_none(self._consumer, received)
        if event is None or event.event_id is None:
            return None
        return FailedAttempt(
            event_id=event.event_id.bytes,
            stream_key=received.key,
            channel=event.channel,
            sequence=event.sequence,
            event_type=event.type,
            error=report,
            retry_in=retry_in,
            success=self._success_of(received, event),
        )

    def _success_of(self, received: Received, event: InboundEvent) -> Success | None:
        if not self._consumer.refunds_calls:
            return None
        if received.event_id in self._successes or received.event_id in self._failing_callbacks:
            return Success.SOME
        # An event that comes again may have had calls whose row is gone.
        return Success.UNKNOWN if received.is_replay or event.replayed else Success.NONE

    def failed_attempt(self, received: Received, error: Exception) -> ErrorReport:
        """Like ``report``, for an error that uses an attempt even if its type usually means a wait."""
        report = self.report(received, error)
        return _ending_with(report, USED_ATTEMPT) if report.text.startswith(FREE_ERRORS) else report

    def report(self, received: Received, error: Exception) -> ErrorReport:
        """Describe the error, with the event's data redacted."""
        # Don't redact a wait for a release: it contains no payload, and the discard operation matches its text.
        waits_for_release = isinstance(error, RetryLater) and safe_str(error).startswith(RELEASE_WAITS)
        data = None if waits_for_release else self.data(received)
        report = report_error(error, data, self._consumer.package, self._consumer.target.function)
        if not isinstance(error, RetryLater):
            return report
        if error.reason or error.__cause__ is None:
            # Strip the exception's class name, which may be that of a RetryLater subclass.
            reason = report.text.partition(": ")[2]
        else:
            reason = report_error(error.__cause__, data).text
        return dataclasses.replace(report, text=Wait.ASKED.prefix(reason))


def _ending_with(report: ErrorReport, suffix: str) -> ErrorReport:
    return dataclasses.replace(report, text=report.text[: MAX_ERROR - len(suffix)] + suffix)
