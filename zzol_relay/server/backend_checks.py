"""Probe the configured webhook, backend and JWKS URLs for ``serve --check``, without causing side effects."""

from __future__ import annotations

import asyncio
from http import HTTPStatus

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.http_client import Endpoint, NoAnswerError
from zzol_relay.base.requirements.server_requirements import Check
from zzol_relay.consumers.webhooks.requests import Request, Webhook, WebhookClient, WebhookError
from zzol_relay.hub.auth.jwks import KeySet, KeysUnavailableError
from zzol_relay.hub.backend.backend import CALLS
from zzol_relay.server.config import Config, backend_of, webhooks_of

_WEBHOOK_TEST_REQUESTS = 4
"""Test requests per webhook. A load balancer may route each to a different server."""
_START_IT = "start it, or correct its URL"
_NO_REDIRECTS = "write the final URL, because redirects are not followed"
_PROXY_ERROR_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)


async def check_backends(settings: Settings, config: Config) -> list[Check]:
    """Check all servers concurrently, each within its own timeout."""
    checks = [
        _check_webhook(name, webhook, config.webhooks[name].stream)
        for name, webhook in webhooks_of(settings, config).items()
    ]
    backend = backend_of(settings, config)
    if backend is not None:
        urls = {call: getattr(backend, call) for call in CALLS}
        checks += [_check_call(call, url, backend.timeout) for call, url in urls.items() if url]
    if settings.token_jwks_url:
        checks.append(_check_keys(settings.token_jwks_url))
    return await asyncio.gather(*checks)


async def _check_webhook(name: str, webhook: Webhook, stream: str) -> Check:
    """Post empty event lists, which every receiver must accept. The requests are signed, so they test the secret."""
    check_name = f"webhook {name}"
    client = WebhookClient(name, webhook, connections=1)
    try:
        accepted, error = await _send_empty_lists(client)
    finally:
        await client.close()
    if error is None:
        return Check(check_name, "ok", f"sends stream {stream}; the backend accepts a test request with no events")
    if accepted and error.status != HTTPStatus.TOO_MANY_REQUESTS:
        found = f"{error}, but it accepted {accepted} of {_WEBHOOK_TEST_REQUESTS} test requests"
        return Check(check_name, "warn", found, "check the servers behind this address; one of them may be failing")
    if error.status is None:
        return Check(check_name, "fail", str(error), _START_IT)
    if error.status == HTTPStatus.TOO_MANY_REQUESTS:
        return Check(check_name, "warn", str(error), "check again later")
    if _is_redirect(error.status):
        return Check(check_name, "fail", str(error), _NO_REDIRECTS)
    if error.status in _PROXY_ERROR_STATUSES:
        return Check(check_name, "fail", str(error), "start the backend behind this address")
    return Check(
        check_name,
        "fail",
        str(error),
        "check the URL and the secret; the backend must answer an empty list of events with 2xx",
    )


async def _send_empty_lists(client: WebhookClient) -> tuple[int, WebhookError | None]:
    """Send the test requests, and return the number accepted and the last error."""
    accepted = 0
    last_error = None
    for _ in range(_WEBHOOK_TEST_REQUESTS):
        error = await client.post(Request.of([]))
        if error is None:
            accepted += 1
            continue
        last_error = error
        if not error.can_resend_at_once:
            break
    return accepted, last_error


async def _check_call(call: str, url: str, timeout: float) -> Check:
    """Check that a backend URL is reachable.

    A real call could have side effects, such as placing an order, so this sends a GET request without the secret. A
    healthy backend rejects that with 403, 404 or 405, which only proves that a server is listening.
    """
    check_name = f"backend {call}"
    endpoint = Endpoint(check_name, url, timeout=timeout, connections=1)
    try:
        status = (await endpoint.get()).status
    except NoAnswerError as error:
        return Check(check_name, "fail", str(error), _START_IT)
    finally:
        await endpoint.close()
    found = f"{endpoint.host} answers GET with HTTP {status}"
    if status in _PROXY_ERROR_STATUSES:
        return Check(check_name, "fail", found, "start the backend behind this address")
    if _is_redirect(status):
        return Check(check_name, "warn", found, f"if it also redirects POST requests, {_NO_REDIRECTS}")
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return Check(check_name, "warn", found, "see the backend's log; this is harmless if only GET requests fail")
    return Check(check_name, "ok", f"{endpoint.host} answers; no call was made, so the path and secret were not tested")


async def _check_keys(url: str) -> Check:
    key_set = KeySet(url)
    try:
        await key_set.keep_fresh()
    except KeysUnavailableError as error:
        return Check("JWKS", "fail", str(error), "correct token_jwks_url, or start the login service")
    count = len(key_set.keys)
    return Check("JWKS", "ok", "1 usable key" if count == 1 else f"{count} usable keys")


def _is_redirect(status: int) -> bool:
    return HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST
