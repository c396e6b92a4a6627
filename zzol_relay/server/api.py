"""The API's HTTP layer: authentication, limits, request decoding and response metrics."""

from __future__ import annotations

import asyncio
import functools
import hmac
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import msgspec
from prometheus_client import Counter
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Receive, Scope, Send

from zzol_relay.base.log import get_logger
from zzol_relay.server.calls import (
    BAD_REQUEST,
    INTERNAL,
    LIMIT_EXCEEDED,
    REQUESTS,
    Batch,
    Calls,
    Reply,
    error_reply,
    reply_of,
)
from zzol_relay.server.config import ServerLimits

_log = get_logger("zzol_relay.server")

T = TypeVar("T", bound=msgspec.Struct)

_CODES = {400: BAD_REQUEST, 401: 101, 404: 104, 413: 106, 429: 111}
"""Centrifugo's error code for each HTTP status."""
_EMPTY = frozenset((b"null", b"false", b"0", b'""', b"[]", b"{}"))
_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_LOG_INTERVAL_SECONDS = 10.0
_PATHS = {f"/api/{method}": method for method in REQUESTS}
_METHODS_USING_HTTP_400 = ("publish", "broadcast", "presence", "history", "disconnect")
"""Methods that, like ``batch``, answer a malformed request with HTTP 400. Existing backends rely on this.

The other methods return HTTP 200 with error 107, because API client libraries hide the body of a 400 response.
"""
_BATCH_REPLY_SIZE_FACTOR = 4
"""Size limit for a batch's combined replies, as a multiple of the request size limit ``api_body``."""
_BATCH_CONCURRENCY = 32
"""Number of commands that a parallel batch runs at once. This matches the concurrency of a single broadcast."""


class Api:
    """The ASGI application for ``POST /api/{method}``. Concurrent calls beyond the ``api_calls`` limit get HTTP 429."""

    def __init__(self, calls: Calls, keys: Sequence[str], limits: ServerLimits) -> None:
        self._calls = {name: getattr(calls, name) for name in REQUESTS if name != "batch"}
        self._keys = [key.encode() for key in keys]
        self._limits = limits
        self._running = 0
        self._logged: dict[int, float] = {}
        responses = Counter(
            "zzol_api_calls", "HTTP API calls, by method and error code (0 for success).", ("method", "code")
        )
        self._responses = functools.cache(responses.labels)

    def wrap(self, app: ASGIApp) -> ASGIApp:
        """Wrap ``app`` in middleware that serves API calls directly, bypassing its router."""

        async def dispatch(scope: Scope, receive: Receive, send: Send) -> None:
            await (self if scope["path"] in _PATHS and scope["method"] == "POST" else app)(scope, receive, send)

        return dispatch

    def authorize(self, scope: Scope) -> None:
        given = next((value.strip() for name, value in scope["headers"] if name == b"x-api-key"), b"")
        given = given or _key_in_authorization(scope)
        if not any(hmac.compare_digest(given, key) for key in self._keys):
            raise HTTPException(401, "the header X-API-Key must have the value of the setting api_key")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method, status = _PATHS.get(scope["path"], "unknown"), 200
        try:
            self.authorize(scope)
            reply = await self._call(method, receive)
        except HTTPException as error:
            status, reply = error.status_code, error_reply(_CODES[error.status_code], error.detail)
        except Exception:
            _log.exception("a call of the HTTP API failed", extra={"method": method})
            status, reply = 500, error_reply(INTERNAL, "internal error; the server's log has the details")
        self._count(method, reply)
        body = msgspec.json.encode(reply)
        headers = [(b"content-length", b"%d" % len(body)), (b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _call(self, method: str, receive: Receive) -> Reply:
        if method == "unknown":
            raise HTTPException(404, f"the calls are {', '.join(_PATHS)}")
        if self._running >= self._limits.api_calls:
            raise HTTPException(429, "too many calls at once (the limit api_calls); nothing was done, try again")
        self._running += 1
        try:
            body = await self._body(receive)
            if method in _METHODS_USING_HTTP_400:
                return await reply_of(self._calls[method](_decode(body, REQUESTS[method])))
            return await (self._batch(body) if method == "batch" else self._call_or_error_reply(method, body or b"{}"))
        finally:
            self._running -= 1

    async def _call_or_error_reply(self, method: str, body: bytes | bytearray) -> Reply:
        if method not in self._calls:
            return error_reply(_CODES[404], f"the calls are {', '.join(self._calls)}")
        try:
            request = _decode(body, REQUESTS[method])
        except HTTPException as error:
            return error_reply(BAD_REQUEST, error.detail)
        return await reply_of(self._calls[method](request))

    async def _batch(self, body: bytearray) -> Reply:
        """Run a batch of commands.

        Client libraries expect every 200 response to contain ``replies``, so an error that affects the whole batch must
        use a different status.
        """
        batch, limits = _decode(body, Batch), self._limits
        if len(batch.commands) > limits.api_channels:
            raise HTTPException(413, f"more than {limits.api_channels} commands (the limit api_channels)")
        return await _run_batch(batch, self._call_or_error_reply, _BATCH_REPLY_SIZE_FACTOR * limits.api_body)

    async def _body(self, receive: Receive) -> bytearray:
        body = bytearray()
        while (message := await receive())["type"] == "http.request":
            body += message["body"]
            if len(body) > self._limits.api_body:
                raise HTTPException(413, f"the body is over the limit api_body, {self._limits.api_body} bytes")
            if not message["more_body"]:
                return body
        raise HTTPException(400, "the body is incomplete")

    def _count(self, method: str, reply: Reply) -> None:
        """Update the response metric and log errors. A broadcast is counted under its first per-channel error."""
        replies = reply.get("result", {}).get("responses", (reply,))
        code = next((each["error"]["code"] for each in replies if "error" in each), 0)
        self._responses(method, code).inc()
        # Rate-limit the warning, or anyone who can reach the port could flood the log.
        if code and time.monotonic() - self._logged.get(code, -math.inf) > _LOG_INTERVAL_SECONDS:
            self._logged[code] = time.monotonic()
            _log.warning("the HTTP API refused a call", extra={"method": method, "code": code})


def _key_in_authorization(scope: Scope) -> bytes:
    """The API key from ``Authorization: apikey KEY``."""
    scheme, _, key = next((value for name, value in scope["headers"] if name == b"authorization"), b"").partition(b" ")
    return bytes(key.strip()) if scheme.lower() == b"apikey" else b""


def _decode(body: bytes | bytearray, request_type: type[T]) -> T:
    try:
        # Validate UTF-8 here: msgspec doesn't check raw values, and browsers close a WebSocket on invalid UTF-8.
        text = body.decode()
        for name, value in _FIELDS.decode(text).items():
            # Allow unsupported fields if they are empty, because client libraries also send disabled options.
            if name not in request_type.__struct_fields__ and bytes(value) not in _EMPTY:
                known = ", ".join(request_type.__struct_fields__)
                raise HTTPException(400, f"the field {name[:64]!r} is not supported; this call takes {known}")
        return msgspec.json.decode(text, type=request_type)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HTTPException(400, f"the body is invalid: {error}") from None


async def _run_batch(batch: Batch, call: Callable[[str, bytes], Awaitable[Reply]], max_bytes: int) -> Reply:
    """Return one reply per command. Once the replies exceed ``max_bytes``, reject the remaining commands."""
    slots = asyncio.Semaphore(_BATCH_CONCURRENCY if batch.parallel else 1)
    broadcasting = asyncio.Lock()
    size = 0

    async def reply_to(command: dict[str, msgspec.Raw]) -> Reply:
        # Some client libraries send every method name, with null for the unused ones.
        given = [(method, bytes(request)) for method, request in command.items() if bytes(request) != b"null"]
        if len(given) != 1:
            return error_reply(BAD_REQUEST, 'a command names one call: {"publish": {...}}')
        if size > max_bytes:
            return error_reply(LIMIT_EXCEEDED, "the replies are too large; this command was not run, send it again")
        ((method, request),) = given
        if method == "broadcast":
            async with broadcasting:
                reply = await call(method, request)
        else:
            reply = await call(method, request)
        return {method: reply["result"]} if "result" in reply else reply

    async def run(command: dict[str, msgspec.Raw]) -> msgspec.Raw:
        nonlocal size
        async with slots:
            encoded = msgspec.json.encode(await reply_to(command))
            size += len(encoded)
            return msgspec.Raw(encoded)

    return {"replies": await asyncio.gather(*map(run, batch.commands))}
