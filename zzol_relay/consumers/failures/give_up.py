"""Call a consumer's ``on_give_up`` callback in the transaction that stores the event's dead letter.

The inbox row commits together with the callback's writes, so the callback commits at most once for an event. Two
markers outlive a transaction that doesn't commit:

- The decision to give up is stored first, in ``relay_failure``. From then on, the handler never runs for that event
  again, because an interrupted callback may already have called another service.
- Each live call is counted in Redis until it ends, which reveals a callback that crashes its process.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import GiveUpCallback
from zzol_relay.consumers.failures.unfinished_calls import MAX_UNFINISHED_CALLS, UnfinishedCalls
from zzol_relay.consumers.handler_calls import HandlerCalls
from zzol_relay.consumers.monitoring.handler_span import HandlerSpan, SpanOf
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.transactions.adapter import TransactionAdapter
from zzol_relay.consumers.transactions.transaction import Transaction

T = TypeVar("T")


class CallbackFailure(NamedTuple):
    """The error that rolled the transaction back. ``has_begun`` is True if the callback was called."""

    error: Exception
    has_begun: bool


class GiveUpCall:
    """Runs one consumer's ``callback`` like a handler, with the same session class, guards and timeout."""

    def __init__(
        self, callback: GiveUpCallback, adapter: TransactionAdapter, unfinished: UnfinishedCalls, span_of: SpanOf | None
    ) -> None:
        self._callback = callback
        self._adapter = adapter
        self._unfinished = unfinished
        self._span_of = span_of

    async def run(
        self, received: Received, error: str, work: Callable[[Transaction[HandlerCalls]], T]
    ) -> T | CallbackFailure:
        """Run ``work`` in a transaction whose handler is the callback. ``error`` is the event's stored error."""
        transact = functools.partial(self._transact, received, error, work)
        if received.is_replay:
            # Each replay counts its own crashes, so that an operator can try again after fixing their cause.
            return await self._adapter.run(transact)
        marker = f"give-up-{received.event_id}"
        outcome: T | CallbackFailure
        if (unfinished := await self._unfinished.begin(marker)) >= MAX_UNFINISHED_CALLS:
            crashed = RelayError(f"begun {unfinished} times and never finished: does it end the process?")
            outcome = CallbackFailure(crashed, has_begun=False)
        else:
            outcome = await self._adapter.run(transact)
        # A call canceled by a shutdown never gets here, so it keeps its marker and counts as unfinished.
        await self._unfinished.end(marker)
        return outcome

    def _transact(
        self, received: Received, error: str, work: Callable[[Transaction[HandlerCalls]], T]
    ) -> T | CallbackFailure:
        def call(session: Any, event: InboundEvent) -> Any:
            return self._callback(session, event, error)

        span = HandlerSpan(self._span_of)
        try:
            with self._adapter.begin(span, call, is_replay=received.is_replay) as transaction:
                result = work(transaction)
                transaction.finish()
        except Exception as problem:
            return CallbackFailure(problem, span.has_begun)
        return result
