"""The requests of a webhook: their body, their signature (Standard Webhooks), and what an answer means."""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import hmac
import secrets
import time
from collections.abc import Sequence
from enum import Enum, auto
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.inbound_event import InboundEvent
from zzol_relay.core.key_forms import unwrapped
from zzol_relay.core.values import read
from zzol_relay.http_client import Endpoint, NoAnswerError, checked_url

__all__ = ["Blame", "Timeout", "Webhook", "WebhookClient", "WebhookError"]

Timeout = Annotated[float, Meta(gt=0, le=600, extra={"unit": "s"})]
_SHORTEST_KEY = 24
_LONGEST_RETRY_AFTER = 60


@dataclasses.dataclass(frozen=True, slots=True)
class Webhook:
    """Where a consumer sends its events. Each of the ``keys`` signs each request."""

    url: str = dataclasses.field(repr=False)
    keys: tuple[bytes, ...] = dataclasses.field(repr=False)
    timeout: float

    @classmethod
    def checked(cls, name: str, url: str, secret: str | Sequence[str], timeout: object) -> Webhook:
        """Raises ``ConfigurationError``."""
        where = f"webhook {name!r}"
        keys = tuple(_key(where, each) for each in (secret if isinstance(secret, list | tuple) else [secret]) if each)
        if not keys:
            raise ConfigurationError(
                f"{where} has no secret: set ZZOL_WEBHOOK_SECRET; 'openssl rand -hex 32' makes one"
            )
        return cls(checked_url(f"{where}: url", url), keys, read(f"{where}: timeout", timeout, Timeout))


class Blame(Enum):
    """Why a request has failed."""

    UNREACHED = auto()
    """The backend has not looked at the events."""
    DOWN = auto()
    """It accepts no request at all. One of the events may have made it so."""
    LATER = auto()
    """It works, and wants these events later."""
    EVENTS = auto()
    """It works, and fails on one of these events."""


class WebhookError(Exception):
    """The backend has not accepted a request. ``status`` is None without an answer. The text has none of its body."""

    def __init__(self, text: str, blame: Blame, status: int | None = None) -> None:
        super().__init__(text)
        self.blame = blame
        self.status = status


class WebhookClient:
    def __init__(self, name: str, webhook: Webhook, connections: int) -> None:
        self._keys = webhook.keys
        self._endpoint = Endpoint(
            f"webhook {name!r}", webhook.url, timeout=webhook.timeout, connections=connections, max_answer=64 * 1024
        )
        self._quiet_until = 0.0

    async def send(self, events: Sequence[InboundEvent]) -> WebhookError | None:
        """Send the events in one request. Returns why the backend has not accepted them."""
        if time.monotonic() < self._quiet_until:
            return WebhookError(f"{self._endpoint.host} has asked for a pause with Retry-After", Blame.UNREACHED)
        body = msgspec.json.encode({"events": [_as_json(event) for event in events]})
        # The same events get the same id in each attempt.
        ids = hashlib.sha256(" ".join(str(event.event_id) for event in events).encode())
        error = await self._post(ids.hexdigest()[:32], body)
        if error is None or error.blame is Blame.UNREACHED:
            return error
        # A status cannot tell a bad event from a wrong secret or a broken backend. An empty batch can.
        if await self._post(secrets.token_hex(16), b'{"events":[]}', is_test=True) is None:
            error.blame = Blame.LATER if error.status == 503 else Blame.EVENTS
        return error

    async def close(self) -> None:
        await self._endpoint.close()

    async def _post(self, id_: str, body: bytes, *, is_test: bool = False) -> WebhookError | None:
        id_, now = f"msg_{id_}", str(int(time.time()))
        signed = f"{id_}.{now}.".encode() + body
        signatures = (f"v1,{base64.b64encode(hmac.digest(key, signed, 'sha256')).decode()}" for key in self._keys)
        headers = {"webhook-id": id_, "webhook-timestamp": now, "webhook-signature": " ".join(signatures)}
        try:
            answer = await self._endpoint.post(body, headers)
        except NoAnswerError as error:
            return WebhookError(str(error), Blame.DOWN if error.sent else Blame.UNREACHED)
        if 200 <= answer.status < 300:
            return None
        is_limited = answer.status == 429
        wait = answer.headers.get("Retry-After", "")[:9]
        if (is_limited or is_test) and wait.isascii() and wait.isdigit():
            self._quiet_until = time.monotonic() + min(int(wait), _LONGEST_RETRY_AFTER)
        text = f"{self._endpoint.host} answered with HTTP {answer.status}"
        return WebhookError(text, Blame.UNREACHED if is_limited else Blame.DOWN, answer.status)


def _key(where: str, secret: object) -> bytes:
    """The libraries of Standard Webhooks read a secret as Base64, with or without its prefix."""
    text = unwrapped(secret).removeprefix("whsec_").rstrip("=") if isinstance(secret, str) else ""
    try:
        key = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        key = b""
    if len(key) < _SHORTEST_KEY:
        raise ConfigurationError(
            f"{where}: its secret must be at least {_SHORTEST_KEY} bytes in Base64, with or without whsec_ before them;"
            " 'openssl rand -hex 32' makes one"
        )
    return key


def _as_json(event: InboundEvent) -> dict[str, Any]:
    optional = {
        "sequence": event.sequence,
        "sender": event.sender and _without_none(msgspec.structs.asdict(event.sender)),
        "tags": event.tags,
        # Then ``data`` is ``{"b64data": ...}``. A client could write that as JSON too.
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
