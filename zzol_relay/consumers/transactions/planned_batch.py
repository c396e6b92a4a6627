"""Handle a batch that is more than one event in its turn: several events, or a duplicate, a gap or an upcast.

Its lanes are screened for lost commits, locked and read together. Each lane then follows its plan. This is the only
path on which handlers share a transaction.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from zzol_relay.consumers.handler_calls import HandlerCalls
from zzol_relay.consumers.scheduling.batching import BATCH_BUDGET_SECONDS, BatchSize, TakenBatch
from zzol_relay.consumers.scheduling.lane_batches import LaneResult
from zzol_relay.consumers.transactions.transaction import Transaction


def follow_plans(
    transaction: Transaction[HandlerCalls],
    taken: TakenBatch,
    size: BatchSize,
    *,
    blocked_delay: float,
    must_stop: Callable[[], bool],
) -> list[LaneResult]:
    """Start one lane after another while the transaction can be shared. Return a result for each started lane."""
    handlers = transaction.handlers
    lanes = transaction.decode(taken.lane_batches, transaction.screen(taken.lane_batches))
    transaction.lock(lanes)
    results: list[LaneResult] = []
    began = time.monotonic()
    for lane in lanes:
        if results:
            if must_stop() or not transaction.can_continue or time.monotonic() >= began + BATCH_BUDGET_SECONDS:
                break
            taken.begin_next()
        earlier_seconds = handlers.seconds
        result = transaction.follow_plan(lane, blocked_delay, must_stop)
        result.seconds_per_entry = (handlers.seconds - earlier_seconds) / max(1, result.counts["applied"])
        result.seconds_per_entry += lane.seconds_per_upcast
        results.append(result)
    per_upcast = sum(lane.seconds_per_upcast for lane in lanes) / len(lanes)
    adapt_batch_size(size, transaction, results, time.monotonic() - began, per_upcast)
    return results


def adapt_batch_size(
    size: BatchSize,
    transaction: Transaction[HandlerCalls],
    results: list[LaneResult],
    seconds: float,
    per_upcast: float = 0.0,
) -> None:
    handlers = transaction.handlers
    # A batch of only ignored events and duplicates says nothing about the handler's speed.
    if handlers.has_begun:
        per_handler = handlers.seconds / max(1, handlers.applied) + per_upcast
        is_cut_short = handlers.needs_commit or transaction.failure is not None
        size.after_batch(len(results), seconds, per_handler, is_cut_short=is_cut_short)
    size.after_transaction(len(results[-1].handled), needs_commit=handlers.needs_commit)
