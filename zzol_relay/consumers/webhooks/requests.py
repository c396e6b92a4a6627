"""Build webhook requests, sign them according to Standard Webhooks, and classify the responses.

Any 2xx status is a success, even if the rest of the response is malformed, such as a 204 with a body, a truncated body
or invalid headers.

The relay departs from the standard's recommendations in these ways:

- A 410 response doesn't disable the webhook, and ``Retry-After`` is capped at a minute. Otherwise, one bad deployment
  could block events until somebody noticed.
- The standard suggests retrying for days, with a timeout of 15 to 30 seconds. Both are shorter here, because a failing
  event holds up the later events in its channel.
"""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.config.parsing.times import http_date
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.http_client import Endpoint, NoAnswerError, checked_url
from zzol_relay.consumers.datetimes import encode_datetime
from zzol_relay.consumers.targets import Target

Timeout = Annotated[float, Meta(gt=0, le=600, extra={"unit": "s"})]
MaySend = Callable[[], Awaitable[bool]]
"""Waits for a token of the webhook's ``rate`` and spends it. Returns False if no further request may start."""
_MIN_KEY_BYTES = 24
_MAX_RETRY_AFTER_SECONDS = 60.0
_TRANSIENT_STATUSES = (408, 425, 429)
"""The statuses below 500 that say nothing about the request's content."""
_OVERLOAD_STATUSES = (502, 503, 504)


@dataclasses.dataclass(frozen=True, slots=True)
class Webhook(Target):
    """Where a consumer sends its events. Every request is signed with each of the ``keys``."""

    kind = "webhook"
    gathers_lanes = True

    url: str = dataclasses.field(repr=False)
    keys: tuple[bytes, ...] = dataclasses.field(repr=False)
    timeout: float

    @classmethod
    def checked(cls, name: str, url: str, secret: str | Sequence[str], timeout: object) -> Webhook:
        """Validate the options and create a webhook. Raise ``ConfigurationError`` if an option is invalid."""
        where = f"webhook {name!r}"
        given = secret if isinstance(secret, list | tuple) else [secret]
        keys = tuple(_key(where, each) for each in given if each)
        if not keys:
            raise ConfigurationError(
                f"{where} has no secret: set ZZOL_WEBHOOK_SECRET; 'openssl rand -hex 32' makes one"
            )
        return cls(checked_url(f"{where}: url", url), keys, read(f"{where}: timeout", timeout, Timeout))


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    id: str
    body: bytes

    @classmethod
    def of(cls, events: Sequence[InboundEvent]) -> Request:
        """Build a request. The same events always get the same ID, but each probe (no events) gets a new one."""
        ids = " ".join(str(event.event_id) for event in events) or secrets.token_hex(16)
        digest = hashlib.sha256(ids.encode()).hexdigest()
        body = msgspec.json.encode({"events": [_as_json(event) for event in events]}, enc_hook=encode_datetime)
        return cls(f"msg_{digest[:32]}", body)


class WebhookError(Exception):
    """The backend didn't accept a request. The message never includes any of the response body.

    ``status`` is None if there was no response. ``reached`` is False if the backend never looked at the events.
    ``retry_after`` is the delay that the backend asked for, in seconds.
    """

    def __init__(self, text: str, *, reached: bool, status: int | None = None, retry_after: float = 0.0) -> None:
        super().__init__(text)
        self.reached = reached
        self.status = status
        self.retry_after = retry_after

    @property
    def refuses_content(self) -> bool:
        """Whether the request body was refused. Frameworks and firewalls signal this with 400, 403 or a redirect."""
        return self.status is not None and self.status < 500 and self.status not in _TRANSIENT_STATUSES

    @property
    def is_overload(self) -> bool:
        return self.status in _OVERLOAD_STATUSES

    @property
    def can_resend_at_once(self) -> bool:
        """Whether another request may be sent immediately.

        This is False if there was no response, because the next request could use up the whole timeout again.
        """
        asks_for_delay = self.retry_after > 0 and not self.refuses_content
        return self.reached and self.status is not None and not asks_for_delay


class WebhookClient:
    """Sends individual signed requests."""

    def __init__(self, name: str, webhook: Webhook, connections: int) -> None:
        self._keys = webhook.keys
        self._endpoint = Endpoint(
            f"webhook {name!r}", webhook.url, timeout=webhook.timeout, connections=connections, max_body_bytes=64 * 1024
        )
        self._backoff_until = 0.0

    async def post(self, request: Request, *, ignores_pause: bool = False) -> WebhookError | None:
        """Send a request. Return None if the backend accepted it, or otherwise the error."""
        host = self._endpoint.host
        if time.monotonic() < self._backoff_until and not ignores_pause:
            return WebhookError(f"{host} has asked for a pause with Retry-After", reached=False)
        try:
            answer = await self._endpoint.notify(request.body, self._signed_headers(request))
        except NoAnswerError as error:
            return WebhookError(str(error), reached=error.sent)
        if 200 <= answer.status < 300:
            return None
        delay = retry_after(answer.headers, time.time())
        text = f"{host} answered with HTTP {answer.status}"
        return WebhookError(text, reached=answer.status != 429, status=answer.status, retry_after=delay)

    def back_off(self, seconds: float) -> None:
        """Send nothing for this long."""
        self._backoff_until = max(self._backoff_until, time.monotonic() + seconds)

    async def close(self) -> None:
        await self._endpoint.close()

    def _signed_headers(self, request: Request) -> dict[str, str]:
        now = str(int(time.time()))
        signed = f"{request.id}.{now}.".encode() + request.body
        signatures = (f"v1,{base64.b64encode(hmac.digest(key, signed, 'sha256')).decode()}" for key in self._keys)
        return {"webhook-id": request.id, "webhook-timestamp": now, "webhook-signature": " ".join(signatures)}


def retry_after(headers: Mapping[str, str], now: float) -> float:
    """Return the ``Retry-After`` delay in seconds, capped at a minute, or 0 if the header is missing or invalid."""
    text = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text):
        return min(float(text), _MAX_RETRY_AFTER_SECONDS)
    until = http_date(text)
    if until is None:
        return 0.0
    # Measure from the response's Date header, because the backend's clock may differ from ours.
    its_now = http_date(headers.get("Date", "")) or now
    return max(0.0, min(until - its_now, _MAX_RETRY_AFTER_SECONDS))


def _key(where: str, secret: object) -> bytes:
    """Decode a secret as the Standard Webhooks libraries do: as Base64, with an optional ``whsec_`` prefix."""
    written = unwrapped(secret) if isinstance(secret, str) else ""
    refuse_placeholder(f"{where}: its secret", written)
    text = written.removeprefix("whsec_").rstrip("=")
    try:
        key = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        key = b""
    if len(key) < _MIN_KEY_BYTES:
        raise ConfigurationError(
            f"{where}: its secret must be at least {_MIN_KEY_BYTES} bytes in Base64,"
            " with or without whsec_ before them;"
            " 'openssl rand -hex 32' makes one"
        )
    return key


def _as_json(event: InboundEvent) -> dict[str, Any]:
    optional = {
        "sequence": event.sequence,
        "sender": event.sender and _without_none(msgspec.structs.asdict(event.sender)),
        "tags": event.tags,
        # Binary data is sent as ``{"b64data": ...}``. This flag distinguishes it from a client's JSON of the same
        # shape.
        "binary": event.data_bytes != event.raw_data or None,
        "schema_version": event.schema_version if event.schema_version != 1 else None,
        "correlation_id": event.correlation_id,
        "causation_id": event.causation_id,
        "traceparent": event.traceparent,
        "replayed": event.replayed or None,
    }
    return {
        "id": event.event_id,
        "channel": event.channel,
        "type": event.type,
        "timestamp": event.occurred_at,
        "data": msgspec.Raw(event.raw_data),
        **_without_none(optional),
    }


def _without_none(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
