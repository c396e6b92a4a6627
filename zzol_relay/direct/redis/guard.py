"""``relay.guard()``: runs an effect such as a mail or an API call only once, with the help of a lock in Redis.

Runs on asyncio. A guard is weaker than a consumer's inbox, because the effect and its completion marker are two steps.
For changes in your database use a consumer. If the other side accepts an idempotency key, send it the event's id as
well.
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
from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError, GuardBusyError, InvalidEventError
from zzol_relay.base.events.event import validate_name, validate_text
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.cluster import ClusterNodes, cluster_url
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.base.telemetry import GuardFinished, Observer

_log = get_logger("zzol_relay.guard")

_INITIAL_BACKOFF_SECONDS = 0.05
"""The delay until the lock is tried again. Doubles with each attempt, up to ten times as long."""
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
    """Makes the guards of one relay."""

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
        self._clients: dict[str, AsyncClient] = {}
        self._random = random.Random()
        self._ending = TaskSet()

    def guard(
        self, name: str, event_id: uuid.UUID | str, *, wait: float | None = None
    ) -> AbstractAsyncContextManager[bool]:
        """Return a context manager that locks the effect and yields True, or yields False if it has already run."""
        validate_name("guard", name)
        text = str(event_id)
        validate_text("event_id", text)
        if "}" in text:
            raise InvalidEventError("event_id", f"{text!r} contains '}}', which a Redis Cluster would misread")
        return self._guard(name, text, self._lease + 1.0 if wait is None else wait)

    async def close(self, deadline: float = math.inf) -> None:
        """Wait until finished effects are marked, for at most ``guard_lease`` seconds and until ``deadline``
        (``time.monotonic()``). Then close every connection."""
        if self._ending:
            seconds = min(self._lease, deadline - time.monotonic())
            await asyncio.wait(list(self._ending), timeout=max(0.0, seconds))
        for client in self._clients.values():
            client.close()

    @asynccontextmanager
    async def _guard(self, name: str, event_id: str, wait: float) -> AsyncIterator[bool]:
        keys = f"{self._prefix}:{{guard:{name}:{event_id}}}"
        token = secrets.token_hex(16)
        try:
            first = await self._enter(name, keys, token, wait)
        except (asyncio.CancelledError, BrokerUnavailableError):
            # Redis may have given us the lock all the same.
            self._in_background(self._free(keys, token))
            raise
        if not first:
            self._observe(GuardFinished(name, "done"))
            yield False
            return
        renewing = asyncio.create_task(self._renew(keys, token), name=f"zzol-relay-guard-{name}")
        try:
            try:
                yield True
            finally:
                renewing.cancel()
        except BaseException:
            # The effect did not happen, or it is unknown whether it did. The next caller may try at once.
            await asyncio.shield(self._in_background(self._release(name, keys, token)))
            raise
        # The effect has happened. Mark it even if the caller is cancelled now.
        await asyncio.shield(self._in_background(self._finish(name, keys, token)))

    def _in_background(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        return self._ending.start(work, name="zzol-relay-guard-end")

    async def _enter(self, name: str, keys: str, token: str, wait: float) -> bool:
        """Take the lock and return True, or return False if the effect has run before. Raises ``GuardBusyError``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait
        delay = _INITIAL_BACKOFF_SECONDS
        while True:
            reply = await self._run(_Action.ENTER, keys, token)
            if reply is not _Reply.BUSY:
                return reply is _Reply.FIRST
            left = deadline - loop.time()
            if left <= 0:
                self._observe(GuardFinished(name, "busy"))
                raise GuardBusyError(f"another caller still holds the guard {keys} after {wait:g} s; try again later")
            await asyncio.sleep(min(left, delay * (0.5 + self._random.random() / 2)))
            delay = min(2 * delay, 10 * _INITIAL_BACKOFF_SECONDS)

    async def _renew(self, keys: str, token: str) -> None:
        while True:
            await asyncio.sleep(self._lease / 3)
            try:
                if await self._run(_Action.RENEW, keys, token) is _Reply.LOST:
                    _log.warning("a guard's lock expired while its effect runs", extra={"guard": keys})
                    return
            except BrokerUnavailableError as error:
                _log.warning("a guard's lock was not renewed", extra={"guard": keys, "error": str(error)})

    async def _release(self, name: str, keys: str, token: str) -> None:
        await self._free(keys, token)
        self._observe(GuardFinished(name, "released"))

    async def _free(self, keys: str, token: str) -> None:
        try:
            await self._run(_Action.RELEASE, keys, token)
        except BrokerUnavailableError as error:
            # The lock expires by itself.
            _log.warning("a guard's lock was not released", extra={"guard": keys, "error": str(error)})

    async def _finish(self, name: str, keys: str, token: str) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._lease
        delay = _INITIAL_BACKOFF_SECONDS
        while True:
            try:
                reply = await self._run(_Action.DONE, keys, token)
                break
            except BrokerUnavailableError as error:
                if loop.time() + delay > deadline:
                    # An exception would make the caller repeat an effect that has happened.
                    _log.error("an effect ran but could not be marked", extra={"guard": keys, "error": str(error)})
                    self._observe(GuardFinished(name, "unmarked"))
                    return
            await asyncio.sleep(delay)
            delay = min(2 * delay, 10 * _INITIAL_BACKOFF_SECONDS)
        if reply is _Reply.LOST:
            _log.error("an effect took longer than its guard's lock; it may have run twice", extra={"guard": keys})
        self._observe(GuardFinished(name, "first" if reply is _Reply.HELD else "lost"))

    async def _run(self, action: _Action, keys: str, token: str) -> _Reply:
        lease_ms = round(self._lease * 1000)
        retention_ms = round(self._retention * 1000)
        command = (
            "EVAL",
            _GUARD,
            2,
            f"{keys}:lock",
            f"{keys}:done",
            action.value,
            token,
            lease_ms,
            retention_ms,
        )
        try:
            async with loop_timeout(self._timeout):
                client = await self._client(keys)
                (reply,) = await client.execute(command)
        except (BrokerUnavailableError, RedisError, OSError) as error:
            if self._nodes is not None:
                self._nodes.refresh()
            raise BrokerUnavailableError(f"Redis does not answer for the guard {keys}: {describe(error)}") from error
        return _Reply(reply.decode())

    async def _client(self, key: str) -> AsyncClient:
        url = self._url
        if self._cluster is not None and self._nodes is not None:
            url = self._cluster.node(await self._thread.run(self._nodes.primary, key))
        if url not in self._clients:
            self._clients[url] = AsyncClient(url, timeout=self._timeout)
        return self._clients[url]
