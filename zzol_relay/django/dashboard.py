"""Serve the dashboard as a Django view.

The dashboard is an ASGI application that needs the same event loop for all requests, which a WSGI server doesn't
provide. Each process therefore runs a loop on a dedicated thread, and the view forwards requests to it.
"""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import NoReverseMatch, include, re_path, reverse

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.background.event_loop import has_greenlets_for_threads
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.django.relays import get_relay

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

    from zzol_relay.app import Relay


Role = Literal["admin", "readonly"]

_VIEWER = "zzol_relay.viewer"
_FORM = "application/x-www-form-urlencoded"
_TIMEOUT_SECONDS = 60.0


def _only_superusers(user: Any) -> Role | None:
    is_admitted = getattr(user, "is_staff", False) and getattr(user, "is_superuser", False)
    return "admin" if is_admitted else None


def dashboard_urls(
    *,
    role: Callable[[Any], Role | None] = _only_superusers,
    payloads: bool = True,
    hidden_types: Collection[str] = (),
    using: str | None = None,
) -> Any:
    """Return the dashboard's URL patterns, for use as ``path("relay/", dashboard_urls())``.

    This requires the ``dashboard`` extra. By default, it admits only superusers who are staff, because it shows the
    data of all events. To admit others, pass a ``role(user)`` function. It is called for active, logged-in users, and
    returns ``"admin"``, ``"readonly"``, or None to deny access. See ``Relay.dashboard`` for ``payloads`` and
    ``hidden_types``.
    """
    refuse_async(role=role)
    # The dashboard checks this too, but isn't created until its first request.
    if isinstance(hidden_types, str):
        raise ConfigurationError(f"hidden_types must be a list; write hidden_types=[{hidden_types!r}]")
    served = _DashboardBridge(using, payloads, hidden_types)

    def view(request: HttpRequest, zzol_page: str = "", **captured: Any) -> HttpResponse:
        user: Any = request.user
        logged_in = user.is_authenticated and getattr(user, "is_active", True)
        granted = role(user) if logged_in else None
        if granted is not None and granted in ("admin", "readonly"):
            return served.respond(request, zzol_page, user.get_username(), granted)
        if request.headers.get("Accept") == "text/event-stream":
            # This event makes the overview page reload, which takes the user to the login page.
            return HttpResponse("event: over\ndata: \n\n", content_type="text/event-stream")
        if logged_in:
            raise PermissionDenied("you may not see the dashboard; dashboard_urls(role=...) decides who may")
        return _to_login(request)

    # The dashboard's forms don't carry Django's CSRF token. It rejects cross-site submissions itself.
    vars(view).update(csrf_exempt=True, login_required=False)
    # Opt out of ATOMIC_REQUESTS, because the dashboard uses its own database connections.
    for alias in settings.DATABASES:
        view = transaction.non_atomic_requests(alias)(view)
    name = f"zzol-relay-{using}" if using else "zzol-relay"
    return include([re_path(r"^\Z", view, name=name), re_path(r"^(?P<zzol_page>.+)\Z", view)])


def _to_login(request: HttpRequest) -> HttpResponse:
    # Import lazily, because this loads the django.contrib.auth models.
    from django.contrib.auth.views import redirect_to_login

    login_url = None
    if not settings.is_overridden("LOGIN_URL"):
        with suppress(NoReverseMatch):
            login_url = reverse("admin:login")
    return redirect_to_login(request.get_full_path(), login_url)


class _DashboardBridge:
    """Forwards Django requests to the ASGI dashboard, which is recreated after a fork."""

    def __init__(self, using: str | None, payloads: bool, hidden_types: Collection[str]) -> None:
        self._using = using
        self._options: dict[str, Any] = {"payloads": payloads, "hidden_types": hidden_types}
        self._lock = threading.Lock()
        self._cached: tuple[int, Relay, ASGIApp] | None = None

    def respond(self, request: HttpRequest, page: str, name: str, role: Role) -> HttpResponse:
        # Under greenlets, our loop would appear to be running in every request, so Django would treat them all as async
        # code and reject their queries.
        if has_greenlets_for_threads():
            text = "The dashboard cannot run under gevent or eventlet. Serve it with 'manage.py zzol dashboard'.\n"
            return HttpResponse(text, status=501, content_type="text/plain")
        app = self._app()
        from zzol_relay.dashboard import Viewer
        from zzol_relay.dashboard.overview import NO_STREAMING

        root = request.path.removesuffix(page).removesuffix("/")
        scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": "1.1",
            "method": request.method,
            "scheme": request.scheme,
            "root_path": root,
            "path": f"{root}/{page}",
            "query_string": _bytes(request.META.get("QUERY_STRING", "")),
            "headers": [(_bytes(key.lower()), _bytes(value)) for key, value in request.headers.items()],
            _VIEWER: Viewer(name, role),
            # Streaming would tie up a WSGI worker. Polling also lets Django check the login for each update.
            NO_STREAMING: True,
        }
        body = request.body if request.content_type == _FORM else b""
        return asyncio.run_coroutine_threadsafe(_call_asgi(app, scope, body), _loop()).result()

    def _app(self) -> ASGIApp:
        relay = get_relay(self._using)
        with self._lock:
            if self._cached is None or self._cached[:2] != (os.getpid(), relay):
                self._cached = os.getpid(), relay, self._new_app(relay)
            return self._cached[2]

    def _new_app(self, relay: Relay) -> ASGIApp:
        app = relay.dashboard(auth=lambda request: request.scope[_VIEWER], **self._options)
        from zzol_relay.dashboard.app import reword_commands
        from zzol_relay.django.advice import project_options, with_django_commands

        options = project_options({"database": self._using})
        reword_commands(app, functools.partial(with_django_commands, program="python manage.py", options=options))
        return app


async def _call_asgi(app: ASGIApp, scope: Scope, body: bytes) -> HttpResponse:
    response = HttpResponse()
    incoming: asyncio.Queue[Message] = asyncio.Queue(1)
    incoming.put_nowait({"type": "http.request", "body": body})

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            response.status_code = message["status"]
            for name, value in message["headers"]:
                response[name.decode("latin-1")] = value.decode("latin-1")
        else:
            response.write(message.get("body", b""))

    async with asyncio.timeout(_TIMEOUT_SECONDS):
        await app(scope, incoming.get, send)
    # Middleware may change the body, as Django's debug toolbar does.
    del response["Content-Length"]
    return response


_loops: dict[int, asyncio.AbstractEventLoop] = {}


def _loop() -> asyncio.AbstractEventLoop:
    """Return this process's dashboard event loop, starting it on first use."""
    if (pid := os.getpid()) not in _loops:
        new = asyncio.new_event_loop()
        if _loops.setdefault(pid, new) is new:
            threading.Thread(target=new.run_forever, name="zzol-relay-dashboard", daemon=True).start()
        else:
            new.close()
    return _loops[pid]


def _bytes(text: str) -> bytes:
    return text.encode("latin-1", errors="replace")
