"""Runs a consumer whose events go to a URL.

A request has three steps: read in the inbox which events are new, send them, and note them in the inbox. No connection
and no thread is held between the first and the last. So a crash repeats a request, and never loses one.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, TypeVar

from sqlalchemy import Connection

from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.execution import Execution, OutageError
from zzol_relay.consumers.lanes import Batch, BatchResult
from zzol_relay.consumers.transaction import Transaction, decode_or_none, received_again
from zzol_relay.consumers.webhook import Blame, WebhookClient, WebhookError
from zzol_relay.core.errors import InvalidEventError
from zzol_relay.core.inbound_event import InboundEvent
from zzol_relay.database.consumers.dead_letters import ConsumerDeadLetter
from zzol_relay.database.consumers.inbox import Progress
from zzol_relay.database.servers.connection import Database
from zzol_relay.database.servers.errors import outage_text
from zzol_relay.streams.consumers.group import Received

__all__ = ["WebhookExecution"]

T = TypeVar("T")

_MAX_BYTES = 64 * 1024
"""Of a request with more than one event. Express refuses more than 100 KB by default."""
_THREADS = 2
"""Each uses one connection of the relay's pool at a time."""
_RETRY_BLOCKED = 2.0
_BAD_CONTENT = (400, 413, 422)
"""Web frameworks answer so if they do not accept a body, for example because it is nested too deeply."""


class _Part(NamedTuple):
    """A lane's part of a request. ``result`` and ``progress`` count only if the backend accepts ``events``."""

    result: BatchResult
    progress: Progress
    events: list[InboundEvent]
    invalid: Exception | None


class _UnsentError(Exception):
    """Rolls a replay back, because its event must be sent first."""

    def __init__(self, dead: ConsumerDeadLetter, event: InboundEvent) -> None:
        self.dead = dead
        self.event = event


class _Steps(Transaction):
    """The steps of any consumer, without a handler: it only lists the ``events`` that a handler would get.

    With ``peeked``, it works on that in place of the inbox, and so writes nothing.
    """

    def __init__(self, connection: Connection, *parts: Any) -> None:
        super().__init__(*parts, scope=None)  # type: ignore[arg-type, misc]
        self._connection = connection
        self.events: list[InboundEvent] = []
        self.peeked: Mapping[str, Progress] = {}

    @property
    def connection(self) -> Connection:
        return self._connection

    def _enter(self, lane: str, event_ids: Sequence[uuid.UUID]) -> AbstractContextManager[Progress]:
        return contextlib.nullcontext(self.peeked[lane]) if self.peeked else super()._enter(lane, event_ids)

    def _apply(self, event: InboundEvent, progress: Progress) -> None:
        self.events.append(event)


class WebhookExecution(Execution):
    """``parts`` are the arguments of ``Execution`` behind its engine."""

    locks_replays = False

    def __init__(self, consumer: Consumer, database: Database, *parts: Any) -> None:
        assert consumer.webhook is not None
        super().__init__(consumer, database.engine, *parts)
        self._database = database
        # One more connection for replays.
        self._client = WebhookClient(consumer.name, consumer.webhook, self.concurrency + 1)

    @property
    def concurrency(self) -> int:
        return self._settings.consumer_concurrency

    def start(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, f"zzol-relay-webhook-{self._consumer.name}")

    async def stop(self) -> None:
        await super().stop()
        await self._client.close()

    async def run(self, first: Batch) -> list[BatchResult]:
        batches, left_out = self._gather(first)
        try:
            results = await self._deliver(batches)
        except Exception as error:
            # The runner knows only the first lane, so it could not give the others back.
            outage = outage_text(error) or repr(error)
            results = [BatchResult(batch, alone=batch.alone, outage=outage, stops_all=True) for batch in batches]
        return [*results, *map(BatchResult, left_out)]

    async def replay_next(self) -> bool:
        try:
            return await self._in_transaction(self._begin_replay)
        except _UnsentError as unsent:
            dead, error = unsent.dead, await self._client.send([unsent.event])
        if error is None:
            await self._in_transaction(lambda steps: steps.replay(dead))
        elif error.blame in (Blame.UNREACHED, Blame.DOWN):
            raise OutageError(str(error))
        else:
            await self._note(received_again(dead), error, None)
            await asyncio.to_thread(self._dead_letters.fail, dead.id, self._text(received_again(dead), error))
        return True

    async def _in_transaction(self, work: Callable[[_Steps], T]) -> T:
        def run(connection: Connection) -> T:
            return work(_Steps(connection, self._consumer, self._inbox, self._dead_letters, self._repaired))

        return await asyncio.get_running_loop().run_in_executor(self._threads, self._database.run, "webhook", run)

    def _gather(self, first: Batch) -> tuple[list[Batch], list[Batch]]:
        """Take lanes until the request is full. Returns their batches, and one of which nothing fits."""
        batches: list[Batch] = []
        count = size = 0
        batch: Batch | None = first
        while batch is not None:
            fitting: list[Received] = []
            for received in batch.entries:
                size += _size(received)
                if count and (count == self._settings.consumer_batch or size > _MAX_BYTES):
                    if not fitting:
                        return batches, [batch]
                    return [*batches, Batch(batch.lane, tuple(fitting), batch.alone)], []
                fitting.append(received)
                count += 1
            batches.append(batch)
            batch = None if first.alone else self._lanes.take(joining=True)
        return batches, []

    async def _deliver(self, batches: list[Batch]) -> list[BatchResult]:
        parts = await self._in_transaction(functools.partial(self._select, batches))
        results = [await self._after_invalid(part.result.batch, part.invalid) for part in parts if part.invalid]
        parts = [part for part in parts if not part.invalid]
        sent = [part for part in parts if part.events]
        if sent and (error := await self._client.send([event for part in sent for event in part.events])):
            results += await self._after_refusal([part.result.batch for part in sent], error)
            parts = [part for part in parts if not part.events]
        if done := [part.progress for part in parts if part.result.handled]:
            await self._in_transaction(lambda steps: self._inbox.write(steps.connection, done))
        return results + [part.result for part in parts]

    def _select(self, batches: list[Batch], steps: _Steps) -> list[_Part]:
        events = (decode_or_none(self._consumer, received) for batch in batches for received in batch.entries)
        ids = [event.event_id for event in events if event is not None and event.event_id is not None]
        steps.peeked = self._inbox.peek(steps.connection, [batch.lane for batch in batches], ids)
        parts = []
        for batch in batches:
            steps.events, steps.failure = [], None
            result = steps.handle(batch, _RETRY_BLOCKED, lambda: False)
            invalid = None if steps.failure is None else steps.failure[1]
            parts.append(_Part(result, steps.peeked[batch.lane], steps.events, invalid))
        return parts

    async def _after_invalid(self, batch: Batch, error: Exception) -> BatchResult:
        return await self._after_failure(batch, error) if len(batch.entries) == 1 else BatchResult(batch, alone=True)

    async def _after_refusal(self, batches: list[Batch], error: WebhookError) -> list[BatchResult]:
        """Only an event that fails in a request of its own, while the backend works, loses an attempt."""
        first = batches[0]
        is_single = len(batches) == len(first.entries) == 1
        if error.blame is Blame.UNREACHED:
            return [BatchResult(batch, alone=batch.alone, outage=str(error), stops_all=True) for batch in batches]
        if is_single and error.blame is Blame.EVENTS:
            # With retries, one player could stop a room's events for minutes with each input that the backend refuses.
            entry = first.entries[0].entry
            is_bad_input = error.status in _BAD_CONTENT and entry is not None and entry.sender is not None
            return [await self._after_failure(first, error, for_good=is_bad_input)]
        if is_single and (error.blame is Blame.LATER or error.status in (None, 502)):
            # It may fail for ever, for example if it crashes the backend. Operators can discard it in their list.
            await self._note(first.entries[0], error, self._settings.reconnect_delay_max)
        if error.blame is Blame.DOWN:
            return [BatchResult(batch, alone=True, outage=str(error), stops_all=True) for batch in batches]
        return [BatchResult(batch, alone=True, outage=str(error) if is_single else "") for batch in batches]

    def _begin_replay(self, steps: _Steps) -> bool:
        """Finish a replay that needs no request, or raise ``_UnsentError``."""
        dead = self._dead_letters.next_replay(steps.connection, self._consumer.name)
        if dead is None:
            return False
        try:
            steps.replay(dead)
        except InvalidEventError as error:
            self._dead_letters.put_back(steps.connection, dead.id, self._text(received_again(dead), error))
        if steps.events:
            raise _UnsentError(dead, steps.events[0])
        return True


def _size(received: Received) -> int:
    """At least that of its JSON. Binary data grows by a third."""
    return 0 if received.entry is None else 100 + sum(map(len, received.entry.fields.values())) * 4 // 3
