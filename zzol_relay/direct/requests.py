"""Implement ``relay.request()``, which publishes an event and waits for a reply event. Runs on asyncio.

Any process that reads the request may reply. The reply goes to every subscriber of the reply stream, and the requester
recognizes it by its ``causation_id``, so routing replies needs no extra Redis keys.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any

from zzol_relay.base.background.tasks import has_failed, start_task, wait_for_event
from zzol_relay.base.config.parsing.values import as_strings
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import (
    BrokerUnavailableError,
    InvalidEventError,
    PausedError,
    PublishUncertainError,
    RelayError,
    RequestError,
    RequestTimeoutError,
    TooManyRequestsError,
)
from zzol_relay.base.events.event import Event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.retry_policy import backoff
from zzol_relay.base.telemetry import LateAnswer, Observer, RequestAnswered, RequestFailed
from zzol_relay.subscriptions.subscription import Listener, Loss, Subscription, is_suspected_loss

_MAX_BACKOFF_SECONDS = 0.5


@dataclasses.dataclass(eq=False, slots=True)
class _Request:
    stream: str
    reply_stream: str
    types: frozenset[str]
    changed: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    entry_id: str | None = None
    shards: int = 0
    """The stream's shard count when the request was sent."""
    answer: Entry | None = None
    problem: Exception | None = None

    def accepts(self, stream: str, entry: Entry) -> bool:
        return stream == self.reply_stream and (not self.types or entry.type in self.types)


class Requests:
    """Tracks up to ``request_limit`` requests that are waiting for a reply in this process.

    ``publish`` must be idempotent, because requests are retried. The first request that uses a given reply stream
    starts a subscription to that stream, which later requests share.
    """

    def __init__(
        self,
        settings: Settings,
        publish: Callable[[Event], Coroutine[Any, Any, str]],
        subscribe: Callable[[str, Sequence[Listener], Callable[[Loss], None]], Subscription],
        complete: Callable[[Event], Event],
        observe: Observer,
        shards_of: Callable[[str], int],
    ) -> None:
        self._shards_of = shards_of
        self._limit = settings.request_limit
        self._base = settings.reconnect_delay
        self._cap = min(settings.reconnect_delay_max, _MAX_BACKOFF_SECONDS)
        self._publish = publish
        self._new_subscription = subscribe
        self._complete = complete
        self._observe = observe
        self._random = random.Random()
        self._waiting: dict[str, _Request] = {}
        self._abandoned: dict[str, _Request] = {}
        self._subscriptions: dict[str, Subscription] = {}
        self._starts: dict[str, asyncio.Task[Subscription]] = {}
        self._closed = False

    async def request(
        self, event: Event, *, timeout: float, reply_stream: str | None = None, types: Collection[str] = ()
    ) -> Entry:
        """Publish ``event`` and wait for its reply. See ``Relay.request``."""
        event = self._complete(event)
        event_id = str(event.event_id)
        request = _Request(event.stream, reply_stream or event.stream, frozenset(as_strings(types)))
        if self._closed:
            raise RequestError(event_id, "the relay has stopped; nothing was written")
        if event_id in self._waiting:
            raise InvalidEventError("event_id", f"the request {event_id} already waits for its answer")
        if len(self._waiting) >= self._limit:
            self._observe(RequestFailed(event.stream, "full"))
            raise TooManyRequestsError(event_id, f"{self._limit} requests are waiting already; nothing was written")
        loop = asyncio.get_running_loop()
        self._waiting[event_id] = request
        began = loop.time()
        try:
            async with asyncio.timeout(timeout):
                await self._subscribe(event_id, request.reply_stream)
                answer = await self._send_and_wait(event, request)
        except TimeoutError:
            self._give_up(event_id, request)
            self._observe(RequestFailed(event.stream, "timeout"))
            raise RequestTimeoutError(event_id, event.type, timeout, request.entry_id) from request.problem
        except asyncio.CancelledError:
            self._give_up(event_id, request)
            self._observe(RequestFailed(event.stream, "cancelled"))
            raise
        except RelayError as error:
            self._observe(RequestFailed(event.stream, "closed" if isinstance(error, RequestError) else "refused"))
            raise
        finally:
            del self._waiting[event_id]
        self._observe(RequestAnswered(request.reply_stream, loop.time() - began))
        return answer

    async def close(self) -> None:
        """Stop the subscriptions. Waiting callers get ``RequestError``."""
        self._closed = True
        for event_id, request in self._waiting.items():
            request.problem = RequestError(event_id, f"the relay stopped before {event_id} was answered")
            request.changed.set()
        for start in self._starts.values():
            start.cancel()
        await asyncio.gather(*self._starts.values(), return_exceptions=True)
        for subscription in self._subscriptions.values():
            await subscription.stop()

    async def _subscribe(self, event_id: str, stream: str) -> None:
        # Subscribe before sending the request, so that the reply can't be missed.
        start = self._starts.get(stream)
        if start is None or has_failed(start) or start.get_loop().is_closed():
            subscription = self._subscriptions.get(stream)
            if subscription is None:
                subscription = self._new_subscription(stream, [self._on_entries], self._on_loss)
                self._subscriptions[stream] = subscription
            start = start_task(subscription.start(), name=f"zzol-relay-requests-{stream}")
            self._starts[stream] = start
        if not start.done():
            try:
                await asyncio.shield(start)
            except asyncio.CancelledError:
                if start.cancelled():
                    raise RequestError(event_id, "the relay stopped before the request was sent") from None
                raise

    async def _send_and_wait(self, event: Event, request: _Request) -> Entry:
        failures = 0
        sent_as = None
        while request.answer is None:
            if isinstance(request.problem, RequestError):
                raise request.problem
            request.changed.clear()
            delay = None
            if request.entry_id is None:
                try:
                    sent_as = await self._publish(event)
                    request.entry_id = sent_as
                    request.shards = self._shards_of(request.stream)
                    if not self._closed:
                        request.problem = None
                    continue
                except PausedError:
                    if sent_as is None:
                        raise
                    # An earlier attempt was published before the pause, so a reply may still arrive.
                    request.entry_id = sent_as
                except (BrokerUnavailableError, PublishUncertainError) as error:
                    # Retrying is safe, because Redis deduplicates the event. If only Redis's acknowledgment was lost,
                    # the reply may even arrive during the backoff.
                    failures += 1
                    delay = backoff(failures, self._random.random(), base=self._base, cap=self._cap)
                    if not self._closed:
                        request.problem = error
            await wait_for_event(request.changed, delay)
        return request.answer

    def _give_up(self, event_id: str, request: _Request) -> None:
        self._abandoned[event_id] = request
        if len(self._abandoned) > self._limit:
            del self._abandoned[next(iter(self._abandoned))]

    def _on_entries(self, stream: str, entries: Sequence[Entry]) -> None:
        if not self._waiting and not self._abandoned:
            return
        for entry in entries:
            cause = entry.causation_id
            if cause is None:
                continue
            request = self._waiting.get(cause)
            if request is not None:
                if request.answer is None and request.accepts(stream, entry):
                    request.answer = entry
                    request.changed.set()
                continue
            late = self._abandoned.get(cause)
            if late is not None and late.accepts(stream, entry):
                del self._abandoned[cause]
                self._observe(LateAnswer(stream))

    def _on_loss(self, loss: Loss) -> None:
        # The requests may have been lost too, so resend them. Redis deduplicates any that it still has by event ID.
        for request in self._waiting.values():
            is_probably_there = is_suspected_loss(loss) and request.entry_id is not None
            if is_probably_there and request.shards != self._shards_of(request.stream):
                # Resending after resharding could create a duplicate, because only the old shard knows the event ID.
                continue
            request.entry_id = None
            request.changed.set()
