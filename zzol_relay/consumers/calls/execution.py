"""The base class of tasks and webhooks, which decides whether a call may start."""

from __future__ import annotations

import time
from collections.abc import Callable

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import database_down_text, outage_text
from zzol_relay.consumers.calls.busy_lanes import BusyLanes
from zzol_relay.consumers.calls.inbox import CallInbox
from zzol_relay.consumers.calls.replays import Caller, CallReplays
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.failure_policy import FailurePolicy
from zzol_relay.consumers.failures.give_up import GiveUpCall
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.transactions.stores import ConsumerStores


def unrecorded(batch: LaneBatch, error: Exception) -> LaneResult:
    """Return the result of a batch whose check or record has failed. It uses up no attempt."""
    reason = outage_text(error) or repr(error)
    outage = error if database_down_text(error) else None
    return LaneResult(batch, FailureKind.OUTAGE_FOR_ALL, reason, outage=outage, alone=batch.alone, limit=batch.limit)


class CallExecution(Caller):
    """Runs one task or webhook."""

    def __init__(
        self,
        context: ConsumerContext,
        database: Database,
        stores: ConsumerStores,
        *,
        is_paused: Callable[[], bool],
        give_up: GiveUpCall | None = None,
    ) -> None:
        self.inbox = CallInbox(context, database, stores)
        self.busy_lanes = BusyLanes(context.lanes)
        self.policy = FailurePolicy(context, stores, self.inbox.run, is_sqlite=database.is_sqlite, callback=give_up)
        self.replays = CallReplays(context, database, stores, self)
        self._consumer = context.consumer
        self._settings = context.settings
        self._lanes = context.lanes
        self._lease_ends = context.lease_ends
        self._rate = context.rate
        self._is_paused = is_paused
        self._stores = stores
        self._recorder = self.policy.recorder

    def start(self) -> None:
        self.inbox.start()

    async def stop(self) -> None:
        self.inbox.stop()
        self.replays.stop()
        self._rate.close()

    def may_call(self, received: Received) -> bool:
        """Return whether a call for this entry may start now. Ask just before the call, with no ``await`` between."""
        has_lease = time.monotonic() < self._lease_ends.get(received.key, 0.0)
        return (
            has_lease
            and self._lanes.buffer.holds(received.key, received.id)
            and not self._lanes.is_closed
            and not self._is_paused()
            and not self._stores.safeguards.is_suspect(received)
        )

    async def _after_invalid(self, batch: LaneBatch, error: Exception) -> LaneResult:
        if len(batch.entries) == 1:
            return await self.policy.after_failure(batch, error)
        return LaneResult(batch, alone=True)
