"""Attempt a handler's replays, which share a transaction if the consumer allows it."""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Sequence

from zzol_relay.base.untraced import untraced
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.failures.replay_attempts import Attempt, Turn
from zzol_relay.consumers.handler_calls import HandlerCalls
from zzol_relay.consumers.monitoring.handler_span import HandlerSpan, SpanOf
from zzol_relay.consumers.scheduling.batching import BATCH_BUDGET_SECONDS
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay
from zzol_relay.consumers.sql.kept_connections import StaleConnectionError
from zzol_relay.consumers.transactions.adapter import TransactionAdapter
from zzol_relay.consumers.transactions.sharing import IncompleteRollbackError
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import Transaction

_MAX_BATCH = 100
_SERIES_SECONDS = 0.25
"""How long a thread goes from one replay to the next before it returns to the scheduler, which reads the next page."""


class HandlerReplays:
    """Implements ``ReplayAttempts`` with transactions on the application's engine."""

    def __init__(
        self, consumer: Consumer, adapter: TransactionAdapter, stores: ConsumerStores, span_of: SpanOf | None
    ) -> None:
        self.batch_size = 1
        self.max_concurrency = adapter.max_replays
        self._consumer = consumer
        self._adapter = adapter
        self._stores = stores
        self._span_of = span_of

    async def read_page(self, last_id: int) -> list[PendingReplay]:
        return await self._adapter.run(self._read_page, last_id)

    async def attempt(self, turn: Turn) -> Attempt:
        attempt = await self._adapter.run(self._transact_in_series, turn, asyncio.get_running_loop())
        if isinstance(attempt.error, IncompleteRollbackError):
            self._adapter.shares = False
        return attempt

    def rest(self) -> None:
        """The adapter returns unused connections by itself."""

    def _read_page(self, last_id: int) -> list[PendingReplay]:
        with untraced(), self._adapter.begin(HandlerSpan()) as transaction:
            return self._stores.dead_letters.pending_after(transaction.connection, self._consumer.name, last_id)

    def _transact_in_series(self, turn: Turn, loop: asyncio.AbstractEventLoop) -> Attempt:
        """Like ``_transact``, but a thread goes on to further replays while they succeed. Return the last outcome."""
        wanted = turn.wanted
        if self._consumer.is_async or self._adapter.shares or turn.batch.is_alone or turn.rejected:
            return self._transact(turn, wanted, loop)
        deadline = time.monotonic() + _SERIES_SECONDS
        while True:
            attempt = contextvars.copy_context().run(self._transact, turn, wanted, loop)
            has_succeeded = attempt.committed and attempt.error is None and len(wanted) == 1
            if not has_succeeded or time.monotonic() >= deadline or not turn.own.is_active():
                return attempt
            if not (wanted := turn.move_on()):
                return attempt

    def _transact(self, turn: Turn, wanted: Sequence[PendingReplay], loop: asyncio.AbstractEventLoop) -> Attempt:
        attempt = Attempt(wanted)
        span = HandlerSpan(self._span_of)
        try:
            with self._adapter.begin(span, may_keep=True, is_replay=True) as transaction:
                # The wait for a connection can be long.
                if turn.own.is_active():
                    self._lock(transaction, attempt, turn)
                if not attempt.locked:
                    return attempt
                self._stores.unfinished_replays.begin(
                    attempt.locked, loop, is_on_loop=self._consumer.is_async, is_alone=turn.batch.is_alone
                )
                finished = self._call_handlers(transaction, attempt, turn)
                transaction.finish()
        except StaleConnectionError:
            return self._transact(turn, wanted, loop)
        except Exception as error:
            if error is not attempt.error:
                attempt.failed = attempt.locked[0] if len(attempt.locked) == 1 else None
                attempt.error = error
        else:
            attempt.committed = attempt.locked[:finished]
            attempt.applied = transaction.handlers.applied
            turn.after_commit(attempt)
        attempt.has_begun = span.has_begun
        return attempt

    def _lock(self, transaction: Transaction[HandlerCalls], attempt: Attempt, turn: Turn) -> None:
        replays = attempt.wanted
        dead_letters = self._stores.dead_letters
        connection = transaction.connection
        if len(replays) > 1:
            attempt.locked = transaction.lock_replay_lanes(
                dead_letters.lock_all(connection, self._consumer.name, replays)
            )
        elif dead := dead_letters.lock_oldest(connection, self._consumer.name, replays[0]):
            attempt.locked = [dead]
        else:
            attempt.is_held_elsewhere = turn.queue.is_held_elsewhere(connection, replays[0])

    def _call_handlers(self, transaction: Transaction[HandlerCalls], attempt: Attempt, turn: Turn) -> int:
        """Replay the locked dead letters while they may share the transaction. Return how many are finished."""
        deadline = time.monotonic() + BATCH_BUDGET_SECONDS
        for finished, dead in enumerate(attempt.locked, 1):
            try:
                transaction.replay(dead, turn.rejected.get(dead.id))
            except Exception as error:
                self.batch_size = finished
                if transaction.failure is not None:
                    attempt.fail(dead, error)
                if transaction.failure is None or not transaction.handlers.applied:
                    raise
                # Only this handler's changes were rolled back, so the earlier replays can commit.
                return finished - 1
            # As with live events, the time budget only keeps further channels from starting.
            ends_lane = finished == len(attempt.locked) or attempt.locked[finished].pending.lane != dead.pending.lane
            is_over_budget = ends_lane and time.monotonic() > deadline
            if not transaction.can_continue or not turn.own.is_active() or is_over_budget:
                self.batch_size = finished
                return finished
        if self._adapter.shares:
            self.batch_size = min(2 * self.batch_size, _MAX_BATCH)
        return len(attempt.locked)
