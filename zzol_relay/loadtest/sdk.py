"""The use of Centrifugo's Python SDK that all scenarios share: connect, subscribe, and record errors."""

from __future__ import annotations

import abc
import asyncio
import base64
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, cast

import centrifuge

from zzol_relay.base.private_access import require
from zzol_relay.hub.wire.codes import ErrorCode
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan

MAX_BACKOFF_SECONDS = 2.0
"""The max backoff between two attempts to connect or to subscribe."""
ERRORS_IF_UNCAUGHT = (HTTPStatus.UNAUTHORIZED, HTTPStatus.REQUEST_TIMEOUT)
"""No rule of a game causes these codes. But a test script may handle them, as by logging in again."""

_OVERLOAD_CODES = (ErrorCode.INTERNAL, ErrorCode.TOO_MANY_REQUESTS, HTTPStatus.TOO_MANY_REQUESTS)


def is_overload(code: int, *, temporary: bool) -> bool:
    """Whether a refusal means that the server cannot do the work now. That is always an error."""
    return code in _OVERLOAD_CODES or (temporary and 500 <= code <= 599)


class PlayerError(Exception):
    """A failure that a player saw. ``code`` is a protocol code or an HTTP status, or 0 if there was no response."""

    def __init__(self, text: str, code: int = 0, *, refused: bool = False, temporary: bool = False) -> None:
        super().__init__(text)
        self.code = code
        self.is_overload = is_overload(code, temporary=temporary)
        self.refused = refused
        """The command certainly had no effect."""


def failure_of(what: str, error: BaseException) -> PlayerError:
    if isinstance(error, centrifuge.ReplyError):
        refused = error.temporary or error.code != ErrorCode.INTERNAL
        text = f"{what}: {error.code} {error.message}"
        return PlayerError(text, error.code, refused=refused, temporary=error.temporary)
    status = getattr(getattr(error, "response", None), "status_code", 0)
    if isinstance(error, centrifuge.ClientDisconnectedError | centrifuge.OperationTimeoutError):
        # Use fixed texts: the SDK's contain the command id, so equal failures would not be grouped.
        lost = isinstance(error, centrifuge.ClientDisconnectedError)
        return PlayerError(f"{what}: {'the connection ended before the answer' if lost else 'no answer in time'}")
    if isinstance(error, ConnectionRefusedError):
        return PlayerError(f"{what}: connection refused")
    return PlayerError(f"{what}: {str(error) or type(error).__name__}", status)


class ConnectionEvents(centrifuge.ClientEventHandler):
    def __init__(self, on_failure: Callable[[PlayerError, bool], None]) -> None:
        self._record_failure = on_failure

    async def on_error(self, ctx: centrifuge.ErrorContext) -> None:
        self._record_failure(failure_of("connect", ctx.error), False)

    async def on_disconnected(self, ctx: centrifuge.DisconnectedContext) -> None:
        if ctx.code:
            self._record_failure(PlayerError(f"disconnected: {ctx.code} {ctx.reason}", ctx.code), True)


def new_client(
    target: str,
    events: ConnectionEvents,
    token: str,
    *,
    protobuf: bool,
    timeout: float,
    headers: Mapping[str, str] | None = None,
) -> centrifuge.Client:
    return centrifuge.Client(
        target,
        events,
        token,
        use_protobuf=protobuf,
        # The SDK passes them to websockets, which takes any mapping. A copy would miss later cookies.
        headers=cast("dict[str, str] | None", headers),
        timeout=timeout,
        max_reconnect_delay=MAX_BACKOFF_SECONDS,
        proxy=None,
        name="zzol-relay loadtest",
    )


async def send_message(client: centrifuge.Client, data: Any) -> None:
    """Write the command ``send``, for which the SDK has no method. With Protobuf, ``data`` is bytes."""
    require("centrifuge-python", client, "_send_commands")
    payload = base64.b64encode(data) if isinstance(data, bytes) else data
    await client._send_commands([{"send": {"data": payload}}])
    # The SDK raises nothing if the connection has ended.
    if client.state != centrifuge.ClientState.CONNECTED:
        raise ConnectionError("the connection has ended")


class ChannelClient(centrifuge.SubscriptionEventHandler, abc.ABC):
    """A WebSocket with one channel. It reconnects and recovers by itself. A subclass logs what it gets."""

    def __init__(
        self,
        plan: LoadPlan,
        meter: Meter,
        *,
        target: str,
        channel: str,
        timeout: float,
        token: str,
        channel_token: str = "",
    ) -> None:
        self.target = target
        self.failure: PlayerError | None = None
        """The last failure of its connection or subscription."""
        self.is_rejected = False
        """The server has ended the connection or the subscription, and the SDK does not try again."""
        self._plan = plan
        self._meter = meter
        self._changed = asyncio.Event()
        self._connect_started_at = 0.0
        self._client = new_client(
            target, ConnectionEvents(self._record_failure), token, protobuf=plan.protobuf, timeout=timeout
        )
        self._subscription = self._client.new_subscription(
            channel, self, channel_token, max_resubscribe_delay=MAX_BACKOFF_SECONDS
        )

    @abc.abstractmethod
    def _mark_disconnected(self) -> None:
        """The player is not in its channel now."""

    async def _connect(self) -> None:
        self._connect_started_at = time.monotonic()
        await self._client.connect()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _record_failure(self, failure: PlayerError, is_terminal: bool) -> None:
        self._meter.record_error(str(failure))
        self.failure = failure
        if is_terminal:
            self.is_rejected = True
            self._mark_disconnected()
        self._changed.set()

    async def on_subscribing(self, ctx: centrifuge.SubscribingContext) -> None:
        self._connect_started_at = time.monotonic()
        self._mark_disconnected()

    async def on_unsubscribed(self, ctx: centrifuge.UnsubscribedContext) -> None:
        self._record_failure(PlayerError(f"unsubscribed: {ctx.code} {ctx.reason}", ctx.code), True)

    async def on_error(self, ctx: centrifuge.SubscriptionErrorContext) -> None:
        self._record_failure(failure_of("subscribe", ctx.error), False)
