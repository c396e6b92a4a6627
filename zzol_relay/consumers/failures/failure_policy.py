"""Decide whether a failed entry is retried with backoff, rejected, or turned into a dead letter.

Handlers, tasks and webhooks share this policy. An entry that waits for a retry blocks its lane (its channel's queue).

| The handler | Uses up an attempt | Listed in ``retries`` |
|---|---|---|
| raises an exception or exceeds its ``timeout`` | yes | yes, until the event becomes a dead letter |
| raises ``GiveUp`` | all of them | no |
| raises ``RetryLater`` | no | yes |
| hits an outage, or causes an error that looks like one | no | yes, if the database is reachable |
| can't start because a dependency is unavailable | no | only if a table or privilege is missing |

The outages are free because a rollback has undone the attempt. Nothing undoes the call of a task's function, so there
only ``RetryLater`` is free.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Awaitable, Callable
from typing import Any

from zzol_relay.base.database.connections.errors import is_denied, is_missing_table, is_retryable
from zzol_relay.base.errors import GiveUp, InvalidEventError, PausedError, RejectedError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.history_counts import UNFINISHED, cause_of
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.base.retry_policy import RetryLater, backoff, is_last_attempt, requested_delay
from zzol_relay.base.telemetry import ConsumerDeadLettered, ConsumerHandled
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.failure_recorder import FailureRecorder
from zzol_relay.consumers.failures.give_up import CallbackFailure, GiveUpCall
from zzol_relay.consumers.failures.refunds import (
    REFUND_FAILED,
    Plan,
    UnclearRefundError,
    plan_replay,
    refusal,
    with_suffix,
)
from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.failures.transient_errors import is_unavailable, may_be_free
from zzol_relay.consumers.handler_calls import OutOfOrderError, PartlyCommittedError
from zzol_relay.consumers.monitoring.sentry import reporting_dead_letter
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.timeouts import HandlerTimeoutError
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import (
    GivingUpError,
    OvertakenError,
    Transaction,
    entry_from_dead_letter,
)

_log = get_logger("zzol_relay.consumer")

_MAX_CONFLICT_RETRIES = 5
_FIRST_ISOLATED_DELIVERY = 2
"""The first delivery that can be counted in advance and run alone. Delivery 1 only means that the entry was read."""
_BLOCKED_RETRY_SECONDS = 2.0
"""Delay before a blocked lane is tried again."""
_MIN_DELAY_SECONDS = 0.1
"""Minimum ``RetryLater`` delay. Without it, ``after=0`` would put a worker in a busy loop."""


_Work = Callable[[Transaction[Any]], LaneResult]


class FailurePolicy:
    """One consumer's failure policy. ``in_transaction`` runs a callback that stores a rejection or a dead letter."""

    def __init__(
        self,
        context: ConsumerContext,
        stores: ConsumerStores,
        in_transaction: Callable[[_Work], Awaitable[LaneResult]],
        *,
        is_sqlite: bool,
        callback: GiveUpCall | None = None,
    ) -> None:
        self.recorder = FailureRecorder(context.consumer, stores, context.settings.consumer_concurrency)
        self._consumer = context.consumer
        self._settings = context.settings
        self._observe = context.observe
        self._failures = context.failures
        self._clock = context.clock
        self._in_transaction = in_transaction
        self._is_sqlite = is_sqlite
        self._callback = callback
        self._random = random.Random()
        self._conflict_counts: dict[str, int] = {}

    @property
    def blocked_delay(self) -> float:
        """Seconds to wait before rechecking a lane that is blocked by a dead letter."""
        return _BLOCKED_RETRY_SECONDS

    async def after_failure(
        self,
        batch: LaneBatch,
        error: Exception,
        *,
        is_permanent: bool = False,
        min_delay: float = 0.0,
        has_begun: bool = True,
        is_rolled_back: bool = False,
        is_from_call: bool = False,
    ) -> LaneResult:
        """Decide what happens to a failed entry. ``batch`` must contain only that entry.

        - ``is_permanent``: the entry must not be retried.
        - ``has_begun``: False if the transaction failed before reaching the entry.
        - ``is_rolled_back``: the whole transaction failed, not just the handler.
        - ``is_from_call``: a task's function raised the error.
        """
        (received,) = batch.entries
        if isinstance(error, OvertakenError):
            return await self._decline(batch, error)
        if isinstance(error, GivingUpError):
            return await self.give_up(batch, is_asked=True)
        if may_be_free(error, is_from_call=is_from_call) and (
            postponed := await self._postpone(batch, error, has_begun=has_begun, is_rolled_back=is_rolled_back)
        ):
            return postponed
        log_fields: dict[str, Any] = {
            "consumer": self._consumer.name,
            "entry_id": received.id,
            "stream_key": received.key,
            "deliveries": received.deliveries,
        }
        event = self.recorder.event_fields(received)
        if isinstance(error, RejectedError):
            reason = self.recorder.reason(received, error)
            _log.info("event rejected", extra={**log_fields, "reason": reason, **event})
            return await self._store_outcome(batch, lambda transaction: transaction.reject(batch, reason))
        report = self.recorder.failed_attempt(received, error)
        text = report.text
        cause = cause_of(report)
        self._failures.add(self._consumer.name, cause, failed=1)
        logged = redacting_exc_info(error, self.recorder.data(received))
        is_no_event = isinstance(error, InvalidEventError) and error.field == "entry"
        # Retrying can't help if the entry isn't a valid event, earlier events are missing, or writes were committed.
        is_non_retryable = is_permanent or is_no_event or isinstance(error, OutOfOrderError | PartlyCommittedError)
        is_asked = isinstance(error, GiveUp)
        if is_non_retryable or is_asked or is_last_attempt(received.deliveries, self._settings.max_attempts):
            await self.recorder.record(received, report, None)
            # ``on_give_up`` is for events that have used up their attempts. The others need an operator.
            result = await (
                self._dead_letter(batch, text) if is_non_retryable else self._give_up(batch, text, is_asked)
            )
            if result.failure_kind is FailureKind.DEAD:
                self._failures.add(self._consumer.name, cause, dead=1)
                with reporting_dead_letter({**log_fields, **event}, logged):
                    _log.error("entry is a dead letter", extra={**log_fields, **event}, exc_info=logged)
            elif result.counts["compensated"]:
                _log.warning("gave up on an entry, and compensated it", extra={**log_fields, **event}, exc_info=logged)
            else:
                _log.warning(
                    "handling an entry failed",
                    extra={**log_fields, "again_in": result.retry_in, **event},
                    exc_info=logged,
                )
            may_hold_lock = isinstance(error, HandlerTimeoutError) or (has_begun and is_rolled_back)
            if result.failure_kind is FailureKind.HELD and may_hold_lock:
                # A canceled statement still holds the channel lock. Count the attempt, or the entry would keep failing
                # forever.
                return LaneResult(batch, FailureKind.FAILED, text, alone=True, retry_in=_BLOCKED_RETRY_SECONDS)
            return result
        delay = max(min_delay, self._backoff(received))
        if not await self.recorder.record(received, report, delay):
            # An operator has discarded the event. dead_letter() will see that in the inbox and just finish the entry.
            return await self._dead_letter(batch, text)
        _log.warning(
            "handling an entry failed", extra={**log_fields, "again_in": round(delay, 3), **event}, exc_info=logged
        )
        return LaneResult(batch, FailureKind.FAILED, text, alone=True, retry_in=delay)

    async def store_failure(self, received: Received, error: Exception) -> None:
        """Store a failed attempt that this process can't settle. The next one retries the entry, or gives up on it."""
        report = self.recorder.failed_attempt(received, error)
        self._failures.add(self._consumer.name, cause_of(report), failed=1)
        is_last = is_last_attempt(received.deliveries, self._settings.max_attempts)
        await self.recorder.record(received, report, 0.0 if is_last else self._backoff(received))

    def _backoff(self, received: Received) -> float:
        base = self._settings.retry_delay
        return backoff(received.deliveries, self._random.random(), base=base, cap=self._settings.retry_delay_max)

    async def _postpone(
        self, batch: LaneBatch, error: Exception, *, has_begun: bool, is_rolled_back: bool
    ) -> LaneResult | None:
        """Delay an entry whose error doesn't use up an attempt. Return None for any other error."""
        (received,) = batch.entries
        if isinstance(error, LaneHeldError):
            return LaneResult(batch, FailureKind.HELD, alone=True)
        if isinstance(error, PausedError):
            # The handler published to a paused stream. Wait without using up an attempt or blocking other lanes.
            await self.recorder.record(received, error, _BLOCKED_RETRY_SECONDS)
            return LaneResult(batch, alone=True, retry_in=_BLOCKED_RETRY_SECONDS)
        if isinstance(error, RetryLater):
            return await self._wait(batch, error)
        if is_unavailable(error, has_begun=has_begun):
            max_delay = self._settings.reconnect_delay_max
            if has_begun and await self.recorder.record_outage(received, error, max_delay):
                # The database is reachable, so this entry may be the cause. Delay only its lane.
                return LaneResult(batch, FailureKind.OUTAGE, repr(error), alone=True)
            if not has_begun and (is_missing_table(error) or is_denied(error)):
                # Record the error: unlike an outage, a missing table or privilege needs an operator to fix it.
                await self.recorder.record(received, error, max_delay)
            failure_kind = FailureKind.OUTAGE_FOR_ALL if is_rolled_back else FailureKind.OUTAGE
            return LaneResult(batch, failure_kind, repr(error), outage=error, alone=batch.alone)
        if is_retryable(error) and self.allow_conflict_retry(batch.lane):
            delay = self._random.uniform(0.002, 0.02) * min(self._conflict_counts[batch.lane], _MAX_CONFLICT_RETRIES)
            return LaneResult(batch, alone=True, retry_in=delay)
        self._conflict_counts.pop(batch.lane, None)
        return None

    async def has_used_attempts(self, batch: LaneBatch) -> bool:
        """Return whether the entry must go to ``give_up`` instead of its handler."""
        first = batch.entries[0]
        max_attempts = self._settings.max_attempts
        if not batch.alone or first.deliveries <= max_attempts or self._consumer.ignores(first.entry):
            return False
        if first.deliveries > _FIRST_ISOLATED_DELIVERY:
            return True
        # A first crash doesn't reveal its cause, so the entry runs again unless its attempt has a stored error.
        with contextlib.suppress(Exception):
            return await self.recorder.last_error(first, max_attempts) is not None
        return False

    async def give_up(self, batch: LaneBatch, *, is_asked: bool = False) -> LaneResult:
        """Give up on an entry without calling the handler.

        Crashes or stops have used up its attempts, ``max_attempts`` was lowered, or its ``on_give_up`` callback was
        interrupted, in which case ``is_asked`` is True.
        """
        (received,) = batch.entries
        try:
            stored = await self.recorder.last_error(received, self._settings.max_attempts)
            stops = 0 if is_asked else await self.recorder.stops(received)
        except Exception as outage:
            return LaneResult(batch, FailureKind.OUTAGE_FOR_ALL, repr(outage), outage=outage, alone=True)
        crashed = f"delivered {received.deliveries - 1} times and never finished: does its handler end the process?"
        # The stored count includes attempts that were merely postponed, so a stored error doesn't rule out a crash.
        error = f"{stored} (then max_attempts was lowered, or a later attempt crashed)" if stored else crashed
        if stored and stored.startswith(HandlerTimeoutError.__name__) and self._consumer.target.thread_timeout:
            # The process ended with its call overdue.
            error = stored
        if stops:
            # Don't call ``on_give_up``: the last attempt didn't fail, and its outside call may have gone through.
            error = f"interrupted by {stops} stops and never finished: does its handler outlast shutdown_timeout?"
        result = await (self._dead_letter(batch, error) if stops else self._give_up(batch, error, is_asked))
        log_fields = {"consumer": self._consumer.name, "entry_id": received.id, "stream_key": received.key}
        event = self.recorder.event_fields(received)
        if result.failure_kind is FailureKind.DEAD:
            self._failures.add(self._consumer.name, UNFINISHED, dead=1)
            fields = {**log_fields, "error": result.reason, **event}
            with reporting_dead_letter(fields):
                _log.error("entry is a dead letter", extra=fields)
        elif result.counts["compensated"]:
            _log.warning("gave up on an entry, and compensated it", extra={**log_fields, **event})
        return result

    def count_applied_replay(self) -> None:
        self._failures.add_replayed(self._consumer.name)

    async def fail_replay(self, dead: Replay, error: Exception, *, gave_up: str | None = None) -> None:
        """Make a replay a dead letter again. Pass the stored error as ``gave_up`` if ``error`` came from its refund."""
        received = entry_from_dead_letter(dead)
        text = await self._record_failed_replay(dead, error)
        if gave_up is not None:
            text = with_suffix(gave_up, REFUND_FAILED + text)
        elif isinstance(error, GiveUp) and self._consumer.refunds_calls:
            text = with_suffix(text, refusal(await self.recorder.history(dead)))
        await self.recorder.put_back(dead, text)
        self._observe(ConsumerDeadLettered(self._consumer.name, received.id, text))

    async def begun_refund(self, dead: Replay) -> str | None:
        """Return the stored error if the replay may only refund, or None if it may call.

        Raise ``UnclearRefundError`` if it may do neither.
        """
        if not self._consumer.refunds_calls:
            return None
        history = await self.recorder.history(dead)
        if history.give_up_error is None:
            return None
        if plan_replay(history, await self.recorder.error_of(dead)) is Plan.NOTHING:
            raise UnclearRefundError(history.give_up_error)
        return history.give_up_error

    async def give_up_replay(self, dead: Replay, error: GiveUp) -> str | None:
        """Store the decision to refund a replayed event, and return its error. Return None if it gets no refund."""
        if not self._consumer.refunds_calls:
            return None
        if plan_replay(await self.recorder.history(dead), "") not in (Plan.CALL_OR_REFUND, Plan.REFUND):
            return None
        text = await self._record_failed_replay(dead, error)
        history = await self.recorder.begin_giving_up(entry_from_dead_letter(dead), text)
        return None if history is None or refusal(history) else history.give_up_error

    async def refund_replay(self, dead: Replay, gave_up: str) -> CallbackFailure | None:
        """Run ``on_give_up`` for a replay whose decision is stored, and close its dead letter."""
        assert self._callback is not None
        received = entry_from_dead_letter(dead)
        outcome = await self._callback.run(received, gave_up, lambda transaction: transaction.refund(dead))
        if isinstance(outcome, CallbackFailure):
            return outcome
        if outcome:
            self._observe(ConsumerHandled(self._consumer.name, applied=0, compensated=1))
            log_fields = {"consumer": self._consumer.name, **self.recorder.event_fields(received)}
            _log.info("compensated a replayed dead letter", extra=log_fields)
        return None

    async def _record_failed_replay(self, dead: Replay, error: Exception) -> str:
        """Log, count and store a replay's failed attempt, and return the error's text."""
        received = entry_from_dead_letter(dead)
        log_fields = {"consumer": self._consumer.name, "dead_letter": dead.id, **self.recorder.event_fields(received)}
        logged = redacting_exc_info(error, self.recorder.data(received))
        _log.warning("replaying a dead letter failed", extra=log_fields, exc_info=logged)
        report = self.recorder.failed_attempt(received, error)
        self._failures.add(self._consumer.name, cause_of(report), failed=1)
        await self.recorder.record(received, report, None)
        return report.text

    async def let_replay_wait(self, dead: Replay, error: Exception, queue: ReplayQueue, *, has_begun: bool) -> bool:
        """Postpone a failed replay so that other channels' replays can continue. Return whether it was postponed.

        This applies to ``RetryLater``, and to an outage in the handler while the database is still reachable.
        """
        received = entry_from_dead_letter(dead)
        reason = ""
        if isinstance(error, RetryLater):
            delay = self._delay_for(error)
            reason = self.recorder.text(received, error)
            await self.recorder.record(received, error, delay)
        elif has_begun and is_unavailable(error):
            delay = _BLOCKED_RETRY_SECONDS
            if not await self.recorder.record_outage(received, error, delay):
                return False
        else:
            return False
        queue.delay(dead, delay, reason)
        return True

    def allow_conflict_retry(self, name: str) -> bool:
        """Count a conflict with another transaction. Return False once there are enough to use up an attempt."""
        count = self._conflict_counts.get(name, 0) + 1
        self._conflict_counts[name] = count
        # There is no limit on SQLite: it allows only one writer, so conflicts aren't the entry's fault.
        if count <= _MAX_CONFLICT_RETRIES or self._is_sqlite:
            return True
        del self._conflict_counts[name]
        return False

    def reset_conflicts(self, name: str) -> None:
        """Reset the conflict count of a lane or replay that has made progress."""
        self._conflict_counts.pop(name, None)

    async def _wait(self, batch: LaneBatch, error: RetryLater) -> LaneResult:
        (received,) = batch.entries
        delay = self._delay_for(error)
        if not await self.recorder.record(received, error, delay):
            # An operator has discarded the event. Retry soon, so that the next transaction sees that in the inbox.
            delay = _MIN_DELAY_SECONDS
        reason = self.recorder.text(received, error)
        log_fields = {"consumer": self._consumer.name, "entry_id": received.id, "stream_key": received.key}
        _log.info("a handler asked to retry an event later", extra={**log_fields, "again_in": delay, "reason": reason})
        return LaneResult(batch, FailureKind.ASKED_TO_WAIT, reason, alone=True, retry_in=delay)

    async def _give_up(self, batch: LaneBatch, text: str, is_asked: bool) -> LaneResult:
        """Store a dead letter together with the effects of ``on_give_up``, or without them if the callback fails."""
        (received,) = batch.entries
        # A failed call may still have taken effect. Only the application can rule that out, by raising GiveUp.
        if self._callback is None or (self._consumer.refunds_calls and not is_asked):
            return await self._dead_letter(batch, text)
        try:
            history = await self.recorder.begin_giving_up(received, text)
        except Exception as problem:
            return await self._after_failed_store(batch, problem)
        if history is None:
            return await self._dead_letter(batch, text)
        stored = history.give_up_error or text
        if reason := refusal(history):
            return await self._dead_letter(batch, with_suffix(stored, reason))
        outcome = await self._callback.run(received, stored, lambda transaction: transaction.give_up(batch, stored))
        if isinstance(outcome, LaneResult):
            self.reset_conflicts(batch.lane)
            return outcome
        error, has_begun = outcome
        if postponed := await self._postpone(batch, error, has_begun=has_begun, is_rolled_back=not has_begun):
            return postponed
        log_fields = {"consumer": self._consumer.name, **self.recorder.event_fields(received)}
        _log.error(
            "on_give_up failed", extra=log_fields, exc_info=redacting_exc_info(error, self.recorder.data(received))
        )
        second = REFUND_FAILED + self.recorder.text(received, error)
        return await self._dead_letter(batch, with_suffix(stored, second))

    async def _decline(self, batch: LaneBatch, error: OvertakenError) -> LaneResult:
        result = await self._dead_letter(batch, str(error))
        if result.failure_kind is FailureKind.DEAD:
            result.counts["declined"] += 1
            self._failures.add(self._consumer.name, "declined: ", dead=1)
            log_fields = {"consumer": self._consumer.name, **self.recorder.event_fields(batch.entries[0])}
            with reporting_dead_letter({**log_fields, "error": "the event arrived after later ones of its channel"}):
                _log.warning("an event arrived after later ones of its channel, and is a dead letter", extra=log_fields)
        return result

    async def _dead_letter(self, batch: LaneBatch, text: str) -> LaneResult:
        return await self._store_outcome(batch, lambda transaction: transaction.dead_letter(batch, text))

    async def _store_outcome(self, batch: LaneBatch, work: _Work) -> LaneResult:
        """Record a rejection or a dead letter. If that fails, the entry is handled again later."""
        try:
            return await self._in_transaction(work)
        except LaneHeldError:
            return LaneResult(batch, FailureKind.HELD, alone=True)
        except Exception as error:
            return await self._after_failed_store(batch, error)

    async def _after_failed_store(self, batch: LaneBatch, error: Exception) -> LaneResult:
        (received,) = batch.entries
        if is_unavailable(error):
            # The entry itself may be the cause, for example if its dead letter exceeds max_allowed_packet.
            answers = await self.recorder.record_outage(received, error, self._settings.reconnect_delay_max)
            failure_kind = FailureKind.OUTAGE if answers else FailureKind.OUTAGE_FOR_ALL
            return LaneResult(batch, failure_kind, repr(error), outage=error, alone=True)
        if not is_retryable(error):
            log_fields = {"consumer": self._consumer.name, "entry_id": received.id}
            _log.error("could not record the outcome of an entry; it is tried again", extra=log_fields, exc_info=error)
            await self.recorder.record(received, error, _BLOCKED_RETRY_SECONDS)
        return LaneResult(batch, alone=True, retry_in=_BLOCKED_RETRY_SECONDS)

    def _delay_for(self, error: RetryLater) -> float:
        return max(requested_delay(error, self._clock()), _MIN_DELAY_SECONDS)
