"""Decides what happens to an entry that has failed: a retry with backoff, a rejection, or a dead letter.

Handlers and webhooks share this policy. While an entry waits, so does its lane (its channel's queue).

| An entry's handler | Costs an attempt | Listed in ``retries`` |
|---|---|---|
| raises, or exceeds its ``timeout`` | yes | yes, and in the end it is a dead letter |
| raises ``RetryLater`` | no | yes |
| meets an outage, or causes what looks like one | no | yes, if the database is reachable |
| cannot begin | no | no: the event is not the cause |
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any

from zzol_relay.base.database.connections.errors import is_missing_table, is_retryable
from zzol_relay.base.errors import InvalidEventError, PausedError, RejectedError, RetryLater
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.error_report import without_data
from zzol_relay.base.reporting.tracebacks import hiding
from zzol_relay.base.retry_policy import backoff, is_last_attempt
from zzol_relay.base.telemetry import ConsumerDeadLettered
from zzol_relay.consumers.batches import Batch, BatchResult, Trouble
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failure_notes import FailureNotes, is_unavailable
from zzol_relay.consumers.handler_calls import OutOfOrderError
from zzol_relay.consumers.replays import WaitingReplays
from zzol_relay.consumers.sql.dead_letters import ConsumerDeadLetter
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.timeouts import HandlerTimeoutError
from zzol_relay.consumers.transaction import Transaction, received_again

_log = get_logger("zzol_relay.consumer")

_DEADLOCKS = 5
_RETRY_STOPPED = 2.0
"""Seconds until a lane that cannot continue is tried again."""
_SHORTEST_WAIT = 0.1
"""The min delay of ``RetryLater``. With ``after=0``, a worker would spin."""


_Work = Callable[[Transaction[Any]], BatchResult]


class FailurePolicy:
    """One instance per consumer. ``in_transaction`` runs the work that stores a rejection or a dead letter."""

    def __init__(
        self,
        context: ConsumerContext,
        notes: FailureNotes,
        in_transaction: Callable[[_Work], Awaitable[BatchResult]],
        *,
        is_sqlite: bool,
    ) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._observe = context.observe
        self._notes = notes
        self._in_transaction = in_transaction
        self._is_sqlite = is_sqlite
        self._random = random.Random()
        self._deadlocks: dict[str, int] = {}

    @property
    def blocked_delay(self) -> float:
        """Seconds until a lane that a dead letter blocks is checked again."""
        return _RETRY_STOPPED

    async def after_failure(
        self,
        batch: Batch,
        error: Exception,
        *,
        for_good: bool = False,
        least_pause: float = 0.0,
        has_begun: bool = True,
        is_rolled_back: bool = False,
    ) -> BatchResult:
        """Decide what happens to the only entry of this batch, which has failed.

        ``is_permanent``: it gets no retry. ``has_begun`` is False if the transaction failed before it came to the
        entry. ``is_rolled_back``: the transaction has failed as a whole, and not only the handler.
        """
        (received,) = batch.entries
        if isinstance(error, LaneHeldError):
            return BatchResult(batch, Trouble.HELD, alone=True)
        if isinstance(error, PausedError):
            # The handler publishes to a paused stream. That costs no attempt, and other lanes continue.
            await self._notes.note(received, error, _RETRY_STOPPED)
            return BatchResult(batch, alone=True, retry_in=_RETRY_STOPPED)
        if isinstance(error, RetryLater):
            return await self._wait(batch, error)
        if is_unavailable(error):
            longest_pause = self._settings.reconnect_delay_max
            if has_begun and await self._notes.note_outage(received, error, longest_pause):
                # The database responds, so this entry may be the cause.
                return BatchResult(batch, Trouble.OUTAGE, repr(error), alone=True)
            if not has_begun and is_missing_table(error):
                # Unlike an outage, a missing table needs an operator.
                await self._notes.note(received, error, longest_pause)
            trouble = Trouble.OUTAGE_FOR_ALL if is_rolled_back else Trouble.OUTAGE
            return BatchResult(batch, trouble, repr(error), alone=batch.alone)
        if is_retryable(error) and self.may_repeat(batch.lane):
            pause = self._random.uniform(0.002, 0.02) * min(self._deadlocks[batch.lane], _DEADLOCKS)
            return BatchResult(batch, alone=True, retry_in=pause)
        self._deadlocks.pop(batch.lane, None)
        about: dict[str, Any] = {
            "consumer": self._consumer.name,
            "entry_id": received.id,
            "stream_key": received.key,
            "deliveries": received.deliveries,
        }
        event = self._notes.event_fields(received)
        if isinstance(error, RejectedError):
            reason = without_data(self._notes.data(received), str(error))
            _log.info("event rejected", extra={**about, "reason": reason, **event})
            return await self._record(batch, lambda transaction: transaction.reject(batch, reason))
        text = self._notes.text(received, error)
        logged = hiding(error, self._notes.data(received))
        is_no_event = isinstance(error, InvalidEventError) and error.field == "entry"
        # Another attempt cannot succeed if the entry is not an event, or if events before it are missing.
        is_hopeless = for_good or is_no_event or isinstance(error, OutOfOrderError)
        if is_hopeless or is_last_attempt(received.deliveries, self._settings.max_attempts):
            await self._notes.note(received, error, None)
            result = await self._record(batch, lambda transaction: transaction.dead_letter(batch, text))
            if result.trouble is Trouble.DEAD:
                _log.error("entry is a dead letter", extra={**about, **event}, exc_info=logged)
            else:
                _log.warning(
                    "handling an entry failed", extra={**about, "again_in": result.retry_in, **event}, exc_info=logged
                )
            if result.trouble is Trouble.HELD and isinstance(error, HandlerTimeoutError):
                # Its own statement still holds the channel. Count the attempt, or it would time out for ever.
                return BatchResult(batch, Trouble.FAILED, text, alone=True, retry_in=_RETRY_STOPPED)
            return result
        base = self._settings.retry_delay
        cap = self._settings.retry_delay_max
        pause = max(least_pause, backoff(received.deliveries, self._random.random(), base=base, cap=cap))
        if not await self._notes.note(received, error, pause):
            # It was discarded meanwhile. This finds that in the inbox, and only finishes the entry.
            return await self._record(batch, lambda transaction: transaction.dead_letter(batch, text))
        _log.warning("handling an entry failed", extra={**about, "again_in": round(pause, 3), **event}, exc_info=logged)
        return BatchResult(batch, Trouble.FAILED, text, alone=True, retry_in=pause)

    async def give_up(self, batch: Batch) -> BatchResult:
        (received,) = batch.entries
        error = f"delivered {received.deliveries - 1} times and never finished: does its handler end the process?"
        result = await self._record(batch, lambda transaction: transaction.dead_letter(batch, error))
        if result.trouble is Trouble.DEAD:
            about = {"consumer": self._consumer.name, "entry_id": received.id, "stream_key": received.key}
            _log.error("entry is a dead letter", extra={**about, "error": error, **self._notes.event_fields(received)})
        return result

    async def fail_replay(self, dead: ConsumerDeadLetter, error: Exception) -> None:
        received = received_again(dead)
        text = self._notes.text(received, error)
        await self._notes.note(received, error, None)
        await self._notes.put_back(dead, text)
        self._observe(ConsumerDeadLettered(self._consumer.name, dead.entry_id, text))

    async def let_replay_wait(self, dead: ConsumerDeadLetter, error: Exception, waiting: WaitingReplays) -> bool:
        """Let the replays of other channels continue, if this error costs no attempt and the database responds."""
        received = received_again(dead)
        reason = ""
        if isinstance(error, RetryLater):
            pause = _pause_for(error)
            reason = self._notes.text(received, error)
            await self._notes.note(received, error, pause)
        elif is_unavailable(error):
            pause = _RETRY_STOPPED
            if not await self._notes.note_outage(received, error, pause):
                return False
        else:
            return False
        waiting.add(dead, pause, reason)
        return True

    def may_repeat(self, name: str) -> bool:
        """Count a conflict with another transaction. False if there were so many that they count as an attempt."""
        count = self._deadlocks.get(name, 0) + 1
        self._deadlocks[name] = count
        # SQLite allows one writer. Another writer is not the entry's fault.
        if count <= _DEADLOCKS or self._is_sqlite:
            return True
        del self._deadlocks[name]
        return False

    def reset_conflicts(self, name: str) -> None:
        """Reset that count after the lane or the replay has made progress."""
        self._deadlocks.pop(name, None)

    async def _wait(self, batch: Batch, error: RetryLater) -> BatchResult:
        (received,) = batch.entries
        pause = _pause_for(error)
        if not await self._notes.note(received, error, pause):
            # It was discarded meanwhile. The next transaction finds that in the inbox.
            pause = _SHORTEST_WAIT
        reason = self._notes.text(received, error)
        about = {"consumer": self._consumer.name, "entry_id": received.id, "stream_key": received.key}
        _log.info("an event waits, as its handler has asked", extra={**about, "again_in": pause, "reason": reason})
        return BatchResult(batch, Trouble.ASKED_TO_WAIT, reason, alone=True, retry_in=pause)

    async def _record(self, batch: Batch, work: _Work) -> BatchResult:
        """Record a rejection or a dead letter. If that fails, the entry is handled again later."""
        try:
            return await self._in_transaction(work)
        except LaneHeldError:
            return BatchResult(batch, Trouble.HELD, alone=True)
        except Exception as error:
            (received,) = batch.entries
            if is_unavailable(error):
                # For example, the dead letter is larger than max_allowed_packet.
                answers = await self._notes.note_outage(received, error, self._settings.reconnect_delay_max)
                trouble = Trouble.OUTAGE if answers else Trouble.OUTAGE_FOR_ALL
                return BatchResult(batch, trouble, repr(error), alone=True)
            if not is_retryable(error):
                about = {"consumer": self._consumer.name, "entry_id": received.id}
                _log.error("could not record the outcome of an entry; it is tried again", extra=about, exc_info=error)
                await self._notes.note(received, error, _RETRY_STOPPED)
            return BatchResult(batch, alone=True, retry_in=_RETRY_STOPPED)


def _pause_for(error: RetryLater) -> float:
    return max(error.after, _SHORTEST_WAIT)
