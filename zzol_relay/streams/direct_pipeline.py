"""Sends direct events from asyncio over one connection.

Everything that one turn of the event loop publishes goes out as one pipeline. The next pipeline is sent when this one
is answered, which keeps the order of the calls. An event is never sent twice.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

from hiredis import pack_command
from redis.exceptions import RedisError

from zzol_relay.core.errors import BrokerError, BrokerUnavailableError, ConfigurationError, PublishUncertainError
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import DirectFailed, DirectPublished, Observer
from zzol_relay.settings import Settings
from zzol_relay.streams.connection import Connection, Connector, checked
from zzol_relay.streams.direct_circuit_breaker import DirectCircuitBreaker
from zzol_relay.streams.direct_commands import DirectCommands, Prepared, refusal
from zzol_relay.streams.keys import ShardKeys
from zzol_relay.streams.redis_errors import describe, error_code

__all__ = ["Backlog", "DirectPipeline"]

_log = get_logger("zzol_relay.direct")

_MAX_EVENTS = 1000
_MAX_BYTES = 4 * 1024 * 1024

_Reason = Literal["full", "circuit", "closed", "unavailable", "refused", "uncertain"]


@dataclasses.dataclass(slots=True)
class _Waiting:
    """An event in the queue. ``answer`` is None if nobody waits for its entry id."""

    prepared: Prepared
    since: float
    answer: asyncio.Future[str] | None

    @property
    def cancelled(self) -> bool:
        return self.answer is not None and self.answer.done()


@dataclasses.dataclass(slots=True)
class Backlog:
    """What waits in all pipelines of a publisher. ``dropped`` counts failed events of ``publish_soon``."""

    max_events: int
    max_bytes: int
    events: int = 0
    bytes: int = 0
    dropped: int = 0

    def has_room(self, size: int) -> bool:
        """Whether one more event may wait."""
        return self.events < self.max_events and self.bytes + size <= self.max_bytes

    def add(self, size: int) -> None:
        """Count an event that begins to wait."""
        self.events += 1
        self.bytes += size

    def remove(self, size: int) -> None:
        """Uncount an event that waits no more."""
        self.events -= 1
        self.bytes -= size


class DirectPipeline:
    """Sends events from one event loop at a time. It refuses events that do not fit into ``backlog``.

    On a cluster, the connection goes to the node that holds ``key``. It is opened for the first event.
    ``pipeline_of`` finds the pipeline for an event whose shard has changed while it waited.
    """

    def __init__(
        self,
        settings: Settings,
        commands: DirectCommands,
        backlog: Backlog,
        observe: Observer,
        key: str,
        pipeline_of: Callable[[Prepared], DirectPipeline],
        *,
        closed: bool = False,
    ) -> None:
        self._timeout = settings.redis_timeout
        self._observe = observe
        self._commands = commands
        self._backlog = backlog
        self._connector = Connector(settings.redis_url, timeout=settings.redis_timeout, key=key)
        self._connection: Connection | None = None
        self._circuit = DirectCircuitBreaker(
            self._probe, delay=settings.reconnect_delay, delay_max=settings.reconnect_delay_max, observe=observe
        )
        self._failed_key = key
        self._pipeline_of = pipeline_of
        self._keys = commands.keys.by_stream
        self._pending: deque[_Waiting] = deque()
        self._wake = asyncio.Event()
        self._sender: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = closed

    async def close(self) -> None:
        """Send what is queued, for up to ``redis_timeout`` seconds, and refuse the rest."""
        self._closed = True
        try:
            sender = self._sender
            if sender is not None and sender.get_loop() is asyncio.get_running_loop():
                self._wake.set()
                _, unfinished = await asyncio.wait((sender,), timeout=self._timeout)
                for task in unfinished:
                    task.cancel()
                await asyncio.gather(sender, return_exceptions=True)
            await self._circuit.close()
        finally:
            if self._sender is not None:
                self._sender.cancel()
            self._refuse_pending("closed", "the publisher was closed")
            self._disconnect()

    def put(self, prepared: Prepared, answer: asyncio.Future[str] | None) -> None:
        """Queue one event; ``answer`` gets its entry id or a ``BrokerError``. Raises ``BrokerUnavailableError``."""
        self._admit(prepared.size)
        loop = asyncio.get_running_loop()
        if self._sender is None or self._sender.done():
            self._loop, self._wake = loop, asyncio.Event()
            self._sender = loop.create_task(self._run(), name="zzol-relay-direct")
            self._sender.add_done_callback(self._sender_ended)
        elif loop is not self._loop:
            raise ConfigurationError("this relay already publishes from another event loop; make one relay per loop")
        self._pending.append(_Waiting(prepared, loop.time(), answer))
        self._backlog.add(prepared.size)
        self._wake.set()

    def _admit(self, size: int) -> None:
        reason: _Reason
        if self._closed:
            reason, why = "closed", "the publisher was closed"
        elif self._circuit.is_open:
            self._circuit.keep_probing()
            reason, why = "circuit", f"Redis is unavailable: {self._circuit.reason}"
        elif not self._backlog.has_room(size):
            reason, why = "full", f"{self._backlog.events} events wait for Redis already"
        else:
            return
        self._observe(DirectFailed(reason, 1))
        raise BrokerUnavailableError(f"{why}; nothing was written")

    async def _run(self) -> None:
        try:
            while True:
                if not self._pending:
                    if self._closed:
                        return
                    self._wake.clear()
                    # This goes on in the next turn of the loop, when everything from this turn is queued.
                    await self._wake.wait()
                if self._pending and self._commands.keys.is_stale():
                    await self._check_keys()
                if self._keys is not self._commands.keys.by_stream:
                    self._move_pending()
                batch = self._take()
                if batch:
                    await self._send(batch)
        finally:
            # After a cancellation, the next event starts a new task, perhaps on another loop.
            self._disconnect()

    async def _check_keys(self) -> None:
        try:
            async with asyncio.timeout(self._timeout):
                await asyncio.wrap_future(self._commands.keys.check_soon())
        except (RedisError, OSError) as error:
            reason = f"no answer within {self._timeout:g} s" if isinstance(error, TimeoutError) else describe(error)
            self._give_up(self._failed_key, reason)

    def _move_pending(self) -> None:
        self._keys = self._commands.keys.by_stream
        for _ in range(len(self._pending)):
            waiting = self._pending.popleft()
            waiting.prepared.key = self._commands.keys.of(waiting.prepared.event)
            if (pipeline := self._pipeline_of(waiting.prepared)) is self:
                self._pending.append(waiting)
                continue
            self._backlog.remove(waiting.prepared.size)
            try:
                pipeline.put(waiting.prepared, waiting.answer)
            except BrokerUnavailableError as error:
                self._tell((waiting,), "unavailable", error)

    def _sender_ended(self, sender: asyncio.Task[None]) -> None:
        # A callback also runs for a task that was cancelled before its first step. If a new task has started since,
        # that one sends what waits.
        if sender is self._sender:
            self._refuse_pending("unavailable", "the publisher's task was cancelled")

    def _take(self) -> list[_Waiting]:
        batch: list[_Waiting] = []
        size = 0
        while self._pending and len(batch) < _MAX_EVENTS and size < _MAX_BYTES:
            waiting = self._pending.popleft()
            self._backlog.remove(waiting.prepared.size)
            if not waiting.cancelled:
                batch.append(waiting)
                size += waiting.prepared.size
        return batch

    async def _send(self, batch: list[_Waiting]) -> None:
        """Send one pipeline. Every event of ``batch`` has its answer when this returns or raises."""
        replies: list[Any] = []
        sent = False
        try:
            packed = self._pack(batch)
            connection = self._connection
            if connection is None or connection.failed:
                # Counted from the first call, which may have waited for an earlier pipeline that failed.
                async with asyncio.timeout_at(batch[0].since + self._timeout):
                    connection = await self._reconnect()
            sent = True
            await connection.exchange(packed, len(batch), replies, self._timeout)
        except BaseException as error:
            # Replies may still arrive, and the next pipeline would take them for its own.
            self._disconnect()
            reason = f"no answer within {self._timeout:g} s" if isinstance(error, TimeoutError) else describe(error)
            self._settle(batch, replies)
            self._fail(batch[len(replies) :], "uncertain" if sent else "unavailable", reason)
            if not isinstance(error, Exception):
                raise
            if not isinstance(error, (RedisError, OSError)):
                _log.exception("a pipeline of direct events failed", extra={"events": len(batch)})
            elif not sent or isinstance(error, TimeoutError):
                # A cut connection alone does not open the circuit: the next one may work.
                self._give_up(batch[0].prepared.key, reason)
        else:
            self._settle(batch, replies)

    async def _reconnect(self) -> Connection:
        self._disconnect()
        self._connection = await self._connector.open()
        return self._connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _pack(self, batch: Sequence[_Waiting]) -> bytes:
        parts: list[bytes] = []
        trimmed: set[str] = set()
        # The first script of a pipeline brings its source along, so Redis knows it for the others.
        with_script = True
        for waiting in batch:
            prepared = waiting.prepared
            if prepared.once:
                parts.append(pack_command(self._commands.add_once(prepared, with_script=with_script)))
                with_script = False
            else:
                # Trimming costs Redis more than adding, so it happens once in a pipeline.
                parts.append(pack_command(self._commands.add(prepared, trim=prepared.key not in trimmed)))
                trimmed.add(prepared.key)
        return b"".join(parts)

    async def _probe(self) -> None:
        """Connect anew, to a new primary if there is one, and try to write. Raises if that fails."""
        try:
            connection = await self._reconnect()
            # This checks everything that publishing needs and writes nothing, because there is no such stream.
            command = ("XADD", f"{ShardKeys(self._failed_key).probe}:direct", "NOMKSTREAM", "*", "probe", "1")
            checked(await connection.ask([command], self._timeout))
        except BaseException:
            self._disconnect()
            raise

    def _give_up(self, key: str, reason: str) -> None:
        self._failed_key = key
        if not self._closed:
            self._circuit.open(reason)
        # The events in the queue were not sent, and would fail in the same way.
        self._refuse_pending("unavailable", reason)

    def _settle(self, batch: Sequence[_Waiting], replies: Sequence[Any]) -> None:
        published = duplicates = 0
        outage: tuple[str, str] | None = None
        newest: dict[str, str] = {}
        for waiting, reply in zip(batch, replies, strict=False):
            if isinstance(reply, Exception):
                error = refusal(reply)
                unavailable = isinstance(error, BrokerUnavailableError)
                self._tell((waiting,), "unavailable" if unavailable else "refused", error)
                # NOPERM may concern this key alone. NOSCRIPT means that somebody has just flushed the scripts.
                if unavailable and error_code(reply) not in ("NOPERM", "NOSCRIPT"):
                    outage = waiting.prepared.key, describe(reply)
                continue
            entry, new = DirectCommands.entry_of(waiting.prepared, reply.decode())
            published, duplicates = published + new, duplicates + (not new)
            newest[waiting.prepared.key] = entry
            if waiting.answer is not None and not waiting.answer.done():
                waiting.answer.set_result(entry)
        for key, entry in newest.items():
            self._commands.note_time(key, entry)
        if published or duplicates:
            self._observe(DirectPublished(published, duplicates))
        if outage is not None:
            self._give_up(*outage)

    def _refuse_pending(self, reason: _Reason, why: str) -> None:
        pending = [waiting for waiting in self._pending if not waiting.cancelled]
        while self._pending:
            self._backlog.remove(self._pending.popleft().prepared.size)
        self._fail(pending, reason, why)

    def _fail(self, unanswered: Iterable[_Waiting], reason: _Reason, why: str) -> None:
        if reason == "uncertain":
            self._tell(unanswered, reason, PublishUncertainError(f"the reply was lost: {why}"))
        else:
            error = BrokerUnavailableError(f"Redis cannot be reached; nothing was written: {why}")
            self._tell(unanswered, reason, error)

    def _tell(self, waiting: Iterable[_Waiting], reason: _Reason, error: BrokerError) -> None:
        count = dropped = 0
        for each in waiting:
            if each.answer is None:
                dropped += 1
            elif not each.answer.done():
                # Each caller gets its own exception, because raising one adds to its traceback.
                each.answer.set_exception(type(error)(*error.args))
                # If the caller is cancelled before it wakes up, asyncio would complain that the exception was never
                # retrieved.
                each.answer.exception()
            count += 1
        if dropped:
            self._backlog.dropped += dropped
            _log.warning(
                "events published without waiting were not acknowledged", extra={"events": dropped, "error": str(error)}
            )
        if count:
            self._observe(DirectFailed(reason, count, dropped))
