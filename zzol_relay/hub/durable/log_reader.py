"""Batch the database reads of a hub's durable rooms, and run them on a small number of threads."""

from __future__ import annotations

import asyncio
import itertools
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.database.connections.errors import outage_text
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.log import get_logger
from zzol_relay.hub.sql.channel_log import ChannelLog, End, Range, Rows

_log = get_logger("zzol_relay.hub")

_Method = Callable[[Any, Sequence[Any]], Sequence[Any]]

MAX_ENDS_PER_BATCH = 1000
_MAX_REQUESTS_PER_BATCH = 100
_BATCH_DELAY_SECONDS = 0.005
"""How long a request waits for others to join its batch."""


class LogReader:
    """Batches requests to ``ChannelLog``. A result always comes from a query that started after the request was made.

    Identical queued requests share one future, so callers must shield it before awaiting it. The future may raise
    ``BrokerUnavailableError``. The queue needs no size limit, because each room makes only a few requests at a time.

    ``on_epoch_change(stream)`` is called when a stream's epoch changes, before any result from the new epoch is
    delivered.
    """

    def __init__(self, log: ChannelLog, connections: int, on_epoch_change: Callable[[str], None]) -> None:
        self.epochs: dict[str, str] | None = None
        """The epoch of each durable stream, or None until the first successful read."""
        self._log = log
        self._connections = connections
        self._on_epoch_change = on_epoch_change
        self._queued: OrderedDict[_Method, dict[Hashable, asyncio.Future[Any]]] = OrderedDict()
        self._workers: set[asyncio.Task[Any]] = set()
        self._reads = itertools.count(1)
        self._epochs_read = 0
        self._failing = False

    def refresh(self) -> asyncio.Future[None]:
        """Refresh the epochs by submitting an empty request, since every request also reads them."""
        return self._submit(_nothing, None)

    def end(self, channel: str, released: int | None) -> asyncio.Future[End]:
        return self._submit(self._log.ends, (channel, released))

    def rows(self, wanted: Range) -> asyncio.Future[Rows]:
        return self._submit(self._log.ranges, wanted)

    def is_intact(self, channel: str, after: int, until: int) -> asyncio.Future[bool]:
        return self._submit(self._log.are_intact, (channel, after, until))

    def predecessor(self, channel: str, sequence: int, event_id: str) -> asyncio.Future[int | None]:
        return self._submit(self._log.predecessors, (channel, sequence, event_id))

    def sequence_at(self, channel: str, entry_id: str) -> asyncio.Future[int | None]:
        return self._submit(self._log.sequences_at, (channel, entry_id))

    def next_entry(self, channel: str, sequence: int, entry_id: str) -> asyncio.Future[str | None]:
        return self._submit(self._log.next_entries, (channel, sequence, entry_id))

    async def stop(self) -> None:
        await end_tasks(tuple(self._workers))
        self._workers.clear()
        self._fail_all("the hub has stopped")

    def _submit(self, method: _Method, request: Hashable) -> asyncio.Future[Any]:
        queued = self._queued.setdefault(method, {})
        if request not in queued:
            queued[request] = asyncio.get_running_loop().create_future()
        if len(self._workers) < self._connections:
            self._workers.add(start_task(self._work(), name="zzol-relay-hub-outbox"))
        return queued[request]

    async def _work(self) -> None:
        try:
            while self._queued:
                await asyncio.sleep(_BATCH_DELAY_SECONDS)
                if self._queued:
                    await self._run_batch(*self._next_batch())
        finally:
            self._workers.discard(asyncio.current_task())

    def _next_batch(self) -> tuple[_Method, dict[Hashable, asyncio.Future[Any]]]:
        """Take the next batch. The kinds of requests are served round-robin."""
        method, queued = self._queued.popitem(last=False)
        batch_size = MAX_ENDS_PER_BATCH if method == self._log.ends else _MAX_REQUESTS_PER_BATCH
        requests = list(itertools.islice(queued, batch_size))
        batch = {request: queued.pop(request) for request in requests}
        if queued:
            self._queued[method] = queued
        return method, batch

    async def _run_batch(self, method: _Method, batch: dict[Hashable, asyncio.Future[Any]]) -> None:
        number = next(self._reads)
        requests = list(batch)
        why = "the hub has stopped"

        def read() -> tuple[Sequence[Any], dict[str, str]]:
            return self._log.read(lambda connection: method(connection, requests))

        try:
            results, epochs = await asyncio.wrap_future(call_on_thread(read, name="zzol-relay-hub-outbox"))
            self._failing = False
            if number > self._epochs_read:
                self._epochs_read = number
                self._take_epochs(epochs)
            for future, result in zip(batch.values(), results, strict=True):
                future.set_result(result)
        except Exception as error:
            outage = outage_text(error)
            why = f"the database cannot be read: {outage or type(error).__name__}"
            if outage is not None:
                self._fail_all(why)
            elif not self._failing:
                _log.warning("the hub could not read the outbox", exc_info=True)
            self._failing = True
        finally:
            for future in batch.values():
                _fail(future, why)

    def _take_epochs(self, epochs: dict[str, str]) -> None:
        before = self.epochs or {}
        self.epochs = epochs
        for stream in before.keys() | epochs.keys():
            if before.get(stream) != epochs.get(stream):
                self._on_epoch_change(stream)

    def _fail_all(self, why: str) -> None:
        while self._queued:
            for future in self._queued.popitem()[1].values():
                _fail(future, why)


def _nothing(connection: Any, requests: Sequence[None]) -> Sequence[None]:
    return requests


def _fail(future: asyncio.Future[Any], why: str) -> None:
    if not future.done():
        future.set_exception(BrokerUnavailableError(why))
        # Mark the exception as retrieved, or asyncio would log it if no caller is waiting any longer.
        future.exception()
