"""Implement ``relay.guard()``, which uses a Redis lock to deduplicate side effects such as emails and API calls.

Runs on asyncio. A guard gives a weaker guarantee than a consumer's inbox, because the side effect and its completion
marker are two separate steps. Use a consumer for database changes. If the external service accepts an idempotency
key, also pass it the event ID.
"""

from __future__ import annotations

import asyncio
import enum
import math
import random
import secrets
import time
import uuid
from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from redis.exceptions import RedisError

from zzol_relay.base.background.loop_timer import loop_timeout
from zzol_relay.base.background.per_loop import PerLoop
from zzol_relay.base.background.tasks import TaskSet, start_task
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.parsing.times import Duration, to_timeout
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError, GuardBusyError, InvalidEventError
from zzol_relay.base.events.event import validate_name, validate_text
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.cluster import ClusterNodes, cluster_url
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.connections.gate import gate_of, with_gate
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.base.telemetry import GuardFinished, Observer

_log = get_logger("zzol_relay.guard")

_INITIAL_BACKOFF_SECONDS = 0.05
"""Delay before retrying to take the lock or set the marker. It doubles on each attempt, up to ten times this value."""
_GUARD = read_script(__package__, "guard.lua")


class _Action(enum.Enum):
    """The operations of ``guard.lua``."""

    ENTER = "enter"
    RENEW = "renew"
    RELEASE = "release"
    DONE = "done"


class _Reply(enum.Enum):
    """The replies of ``guard.lua``."""

    FIRST = "FIRST"
    BUSY = "BUSY"
    DONE = "DONE"
    HELD = "HELD"
    LOST = "LOST"


class Guards:
    """Creates a relay's guards and owns their Redis connections. Any number of event loops may use it at once."""

    def __init__(self, settings: Settings, observe: Observer) -> None:
        self._prefix = settings.key_prefix
        self._timeout = settings.redis_timeout
        self._lease = settings.guard_lease
        self._retention = settings.guard_retention
        self._observe = observe
        self._url = settings.redis_url
        self._cluster = cluster_url(settings.redis_url)
        self._nodes = None if self._cluster is None else ClusterNodes(self._cluster, settings.redis_timeout)
        self._thread = ThreadPool("cluster")
        self._clients: PerLoop[dict[str, AsyncClient]] = PerLoop(dict, _close_clients)
        self._random = random.Random()
        self._cleanup_tasks = TaskSet()

    def guard(
        self, name: str, event_id: uuid.UUID | str, *, wait: Duration | None = None
    ) -> AbstractAsyncContextManager[bool]:
        """Return a context manager that takes the lock and yields True, or yields False if the effect already ran."""
        validate_name("guard", name)
        text = str(event_id)
        if text == "None":
            raise InvalidEventError(
                "event_id", "it is None, so all such calls would count as one event; pass a recorded event's ID"
            )
        validate_text("event_id", text)
        if "}" in text:
            raise InvalidEventError("event_id", f"{text!r} contains '}}', which a Redis Cluster would misread")
        seconds = self._lease + 1.0 if wait is None else to_timeout("wait", wait)
        return self._guard(name, text, seconds)

    async def close(self, deadline: float = math.inf) -> None:
        """Wait for this event loop's pending completion markers and lock releases, then close every connection.

        The wait ends after ``guard_lease`` seconds or at ``deadline`` (a ``time.monotonic()`` value), whichever comes
        first.
        """
        loop = asyncio.get_running_loop()
        pending = [task for task in self._cleanup_tasks if task.get_loop() is loop]
        if pending:
            seconds = min(self._lease, deadline - time.monotonic())
            await asyncio.wait(pending, timeout=max(0.0, seconds))
        await self._clients.close()

    @asynccontextmanager
    async def _guard(self, name: str, event_id: str, wait: float) -> AsyncIterator[bool]:
        base_key = f"{self._prefix}:{{guard:{name}:{event_id}}}"
        token = secrets.token_hex(16)
        try:
            first = await self._enter(name, base_key, token, wait)
        except (asyncio.CancelledError, BrokerUnavailableError):
            # Redis may have granted the lock even though we didn't see its reply.
            self._in_background(self._free(base_key, token))
            raise
        if not first:
            self._observe(GuardFinished(name, "done"))
            yield False
            return
        renewing = start_task(self._renew(base_key, token), name=f"zzol-relay-guard-{name}")
        try:
            try:
                yield True
            finally:
                renewing.cancel()
        except BaseException:
            # The side effect failed, or its outcome is unknown. Release the lock so that the next caller can retry.
            await asyncio.shield(self._in_background(self._release(name, base_key, token)))
            raise
        # The side effect succeeded, so set its completion marker even if the caller is canceled now.
        await asyncio.shield(self._in_background(self._finish(name, base_key, token)))

    def _in_background(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        return self._cleanup_tasks.start(work, name="zzol-relay-guard-end")

    async def _enter(self, name: str, base_key: str, token: str, wait: float) -> bool:
        """Take the lock and return True, or return False if the side effect has already succeeded.

        Raise ``GuardBusyError`` if another caller still holds the lock after ``wait`` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait
        delay = _INITIAL_BACKOFF_SECONDS
        while True:
            reply = await self._run(_Action.ENTER, base_key, token)
            if reply is not _Reply.BUSY:
                return reply is _Reply.FIRST
            left = deadline - loop.time()
            if left <= 0:
                self._observe(GuardFinished(name, "busy"))
                raise GuardBusyError(
                    f"another caller still holds the guard {base_key} after {wait:g} s; try again later"
                )
            await asyncio.sleep(min(left, delay * (0.5 + self._random.random() / 2)))
            delay = min(2 * delay, 10 * _INITIAL_BACKOFF_SECONDS)

    async def _renew(self, base_key: str, token: str) -> None:
        while True:
            await asyncio.sleep(self._lease / 3)
            try:
                if await self._run(_Action.RENEW, base_key, token) is _Reply.LOST:
                    _log.warning(
                        "a guard's lock expired while its side effect was running; another caller may repeat it",
                        extra={"guard": base_key},
                    )
                    return
            except BrokerUnavailableError as error:
                _log.warning("a guard's lock was not renewed", extra={"guard": base_key, "error": str(error)})

    async def _release(self, name: str, base_key: str, token: str) -> None:
        await self._free(base_key, token)
        self._observe(GuardFinished(name, "released"))

    async def _free(self, base_key: str, token: str) -> None:
        try:
            await self._run(_Action.RELEASE, base_key, token)
        except BrokerUnavailableError as error:
            # The lock expires by itself.
            _log.warning("a guard's lock was not released", extra={"guard": base_key, "error": str(error)})

    async def _finish(self, name: str, base_key: str, token: str) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._lease
        delay = _INITIAL_BACKOFF_SECONDS
        while True:
            try:
                reply = await self._run(_Action.DONE, base_key, token)
                break
            except BrokerUnavailableError as error:
                if loop.time() + delay > deadline:
                    # Don't raise: the caller would retry a side effect that has already happened.
                    _log.error(
                        "a guard's side effect ran, but could not be marked as done in Redis; it may run again",
                        extra={"guard": base_key, "error": str(error)},
                    )
                    self._observe(GuardFinished(name, "unmarked"))
                    return
            await asyncio.sleep(delay)
            delay = min(2 * delay, 10 * _INITIAL_BACKOFF_SECONDS)
        if reply is _Reply.LOST:
            _log.error(
                "a guard lost its lock before the guarded code finished; that code may have run twice",
                extra={"guard": base_key},
            )
        self._observe(GuardFinished(name, "first" if reply is _Reply.HELD else "lost"))

    async def _run(self, action: _Action, base_key: str, token: str) -> _Reply:
        lease_ms = round(self._lease * 1000)
        retention_ms = round(self._retention * 1000)
        command = (
            "EVAL",
            _GUARD,
            2,
            f"{base_key}:lock",
            f"{base_key}:done",
            action.value,
            token,
            lease_ms,
            retention_ms,
        )
        try:
            async with self._clients.use() as clients, loop_timeout(self._timeout):
                client = await self._client(clients, base_key)
                (reply,) = await client.execute(command)
        except (BrokerUnavailableError, RedisError, OSError) as error:
            if self._nodes is not None:
                self._nodes.refresh()
            raise BrokerUnavailableError(
                f"Redis does not answer for the guard {base_key}: {describe(error)}"
            ) from error
        return _Reply(reply.decode())

    async def _client(self, clients: dict[str, AsyncClient], key: str) -> AsyncClient:
        url = self._url
        if self._cluster is not None and self._nodes is not None:
            node = await self._thread.run(self._nodes.primary, key)
            url = with_gate(self._cluster.node(node), gate_of(url))
        if url not in clients:
            clients[url] = AsyncClient(url, timeout=self._timeout)
        return clients[url]


def _close_clients(clients: dict[str, AsyncClient]) -> None:
    for client in clients.values():
        client.close()
