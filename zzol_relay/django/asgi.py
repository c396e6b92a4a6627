"""An ASGI wrapper that serves the hub alongside the Django application."""

from __future__ import annotations

import asyncio
import functools
import signal
import threading
from collections.abc import Awaitable, Callable, Collection
from contextvars import Context
from typing import Annotated, Any

from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.core.handlers.asgi import ASGIHandler
from msgspec import Meta

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.base.background.executors import run_to_completion
from zzol_relay.base.background.loops import LoopHealth, repeat
from zzol_relay.base.background.tasks import end_tasks, has_failed, start_task
from zzol_relay.base.config.parsing.times import Duration
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.database.connections.errors import outage_text
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.django.config import alias_of
from zzol_relay.django.daphne import add_backpressure
from zzol_relay.django.data import to_json_values
from zzol_relay.django.handshakes import Message, Receive, Send, Socket, read_handshake, read_request
from zzol_relay.django.hub_users import Login, Users, with_consistent_sequence, with_user
from zzol_relay.django.relays import get_relay, reset_relays, running_relay
from zzol_relay.hub import Forward, Hub
from zzol_relay.hub.callbacks import DecidesAlone
from zzol_relay.hub.http.paths import PATHS
from zzol_relay.hub.wire.asgi import refuse
from zzol_relay.hub.wire.origins import checked_origins

_log = get_logger("zzol_relay.hub")

Application = Callable[[Any, Any, Any], Awaitable[None]]
Callback = Callable[..., Any]

_Seconds: Any = Annotated[float, Meta(gt=0, extra={"unit": "s"})]


def with_hub(
    application: Application,
    *streams: str,
    path: str = "/connection/websocket",
    subscribe: Callback | None = None,
    snapshot: Callback | None = None,
    publish: Callback | Forward | None = None,
    rpc: Callback | None = None,
    info: Callable[[Any], Any] | None = None,
    anonymous: bool = False,
    origins: Collection[str] = (),
    recheck: Duration = 30.0,
    using: str | None = None,
    **options: Any,
) -> HubApplication:
    """Serve ``streams`` to WebSocket clients at ``path``, and pass all other requests to ``application``.

    ::

        application = with_hub(get_asgi_application(), "room", subscribe=lambda user, member: user.is_staff)

    Clients are authenticated by their session cookie, and sessions are revalidated every ``recheck`` seconds. Clients
    must be logged in unless ``anonymous`` is true. Browsers may connect from the site's own origin, or from one listed
    in ``CSRF_TRUSTED_ORIGINS`` or ``origins``.

    If the ``http_transports`` setting is enabled, the hub also serves ``/connection/http_stream``, ``/connection/sse``,
    ``/connection/events``, ``/connection/events.js`` and ``/emulation``. With ``path="/ws"`` or
    ``"/ws/connection/websocket"``, these paths are prefixed with ``/ws``.

    Each callback receives the Django user as its first argument. Synchronous callbacks run on a thread, so they can use
    the ORM.

    - ``subscribe(user, member)`` returns whether the user may subscribe to ``member.channel``. If you omit it, only
      ``rules`` can grant access. It runs again after the user's fields or permissions have changed.
    - ``snapshot(user, member)`` returns the channel's state. The client receives this state, followed by exactly the
      events that came after it.
    - ``publish(user, member, data)`` handles data that a member publishes.
    - ``rpc(user, client, method, data)`` returns the result of a remote procedure call.
    - ``info(user)`` returns the presence information that other members see.

    Any other ``options``, such as ``presence``, ``rules`` and ``limits``, are passed to ``Relay.hub``.
    """
    if not callable(application):
        raise ConfigurationError('pass your application first: with_hub(get_asgi_application(), "room")')
    if not streams:
        raise ConfigurationError('name the streams of the hub: with_hub(get_asgi_application(), "room")')
    if not apps.is_installed("django.contrib.auth"):
        raise ConfigurationError("with_hub needs django.contrib.auth in INSTALLED_APPS")
    for name in options.keys() & {"tokens", "backend"}:
        raise ConfigurationError(
            f"with_hub authenticates users by their Django sessions; to pass {name}, use get_relay().hub()"
        )
    for name, callback in (("snapshot", snapshot), ("info", info)):
        if iscoroutinefunction(callback) or is_async_callable(callback):
            raise ConfigurationError(f"{name} must be a plain def, not async def: it runs on a thread")
    alias = alias_of(using, streams[0])
    options |= {
        "origins": checked_origins(origins),
        "subscribe": subscribe and DecidesAlone(with_user(subscribe, on_primary=True)),
        "snapshot": snapshot and with_user(with_consistent_sequence(alias, snapshot)),
        "publish": with_user(publish) if callable(publish) else publish,
        "rpc": rpc and (with_user(rpc) if options.get("binary") else _with_plain_result(with_user(rpc))),
    }

    def make_hub(relay: Relay) -> Hub:
        return relay.hub(*streams, tokens=None, anonymous=anonymous, **options)

    # Validate the arguments now with a throwaway hub. The real one is created later, since the server may still fork.
    make_hub(get_relay(alias))
    make_users = functools.partial(Users, anonymous, info)
    return HubApplication(application, path, alias, make_hub, make_users, read("recheck", recheck, _Seconds))


def _with_plain_result(rpc: Callable[..., Awaitable[Any]]) -> Callback:
    async def call(*arguments: Any) -> Any:
        return to_json_values(await rpc(*arguments))

    return call


class HubApplication:
    """The ASGI application returned by ``with_hub``.

    The hub starts during lifespan startup or, if the server doesn't support lifespan, when the first client connects.
    """

    def __init__(
        self,
        application: Application,
        path: str,
        alias: str,
        make_hub: Callable[[Relay], Hub],
        make_users: Callable[[], Users],
        recheck: float,
    ) -> None:
        self._application = application
        self._path = path.strip("/")
        self._http_paths = _http_paths(self._path) if get_relay(alias).settings.http_transports else frozenset()
        self._alias = alias
        self._make_hub = make_hub
        self._make_users = make_users
        self._recheck = recheck
        self._starting: asyncio.Task[tuple[Hub, Users]] | None = None
        self._checking: list[asyncio.Task[None]] = []

    async def hub(self) -> Hub:
        """Return the running hub, starting it if necessary.

        Use this in async views and callbacks: ``await (await application.hub()).presence(channel)``.
        """
        return (await self._running())[0]

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
        elif scope["type"] == "http" and self._is_http_transport(scope):
            await self._serve_http(scope, receive, send)
        elif scope["type"] != "websocket":
            await self._application(scope, receive, send)
        elif self._path in (each.strip("/") for each in _paths(scope)):
            await self._serve(scope, receive, send)
        elif isinstance(self._application, ASGIHandler):
            # Django's own handler would raise an exception, because it doesn't support WebSockets.
            await refuse(Socket(scope, receive, send), 404, "there is no WebSocket at this path")
        else:
            await self._application(scope, receive, send)

    async def _serve(self, scope: Message, receive: Receive, send: Send) -> None:
        if (handshake := read_handshake(scope)) is None:
            await refuse(Socket(scope, receive, send), 400, "this host name is not in ALLOWED_HOSTS")
            return
        hub, users = await self._running()
        socket = Socket(handshake[0], receive, send)
        await hub.asgi(socket, identify=Login(users, handshake[1], socket))
        await socket.finish()

    def _is_http_transport(self, scope: Message) -> bool:
        return any(each.strip("/") in self._http_paths for each in _paths(scope))

    async def _serve_http(self, scope: Message, receive: Receive, send: Send) -> None:
        request = read_request(scope)
        if request is None:
            headers = [(b"content-type", b"text/plain; charset=utf-8")]
            await send({"type": "http.response.start", "status": 400, "headers": headers})
            await send({"type": "http.response.body", "body": b"this host name is not in ALLOWED_HOSTS\n"})
            return
        checked_scope, session_key = request
        hub, users = await self._running()
        with add_backpressure(send) as send_and_wait:
            await hub.http(checked_scope, receive, send_and_wait, identify=Login(users, session_key, socket=None))

    async def _running(self) -> tuple[Hub, Users]:
        if self._starting is not None and self._starting.get_loop().is_closed():
            self._forget_hub(self._starting)
        task = self._starting
        if task is None or has_failed(task):
            # The hub's tasks must not inherit a request's context, such as its language and sync_to_async() thread.
            task = self._starting = start_task(self._start(), name="zzol-relay-hub-start", context=Context())
        # Keep starting even if the client that triggered startup disconnects.
        return await asyncio.shield(task)

    def _forget_hub(self, starting: asyncio.Task[tuple[Hub, Users]]) -> None:
        """Discard a hub whose event loop has closed, as happens after each async test. It can no longer be stopped."""
        self._starting = None
        self._checking = []
        if starting.done() and not has_failed(starting):
            _, users = starting.result()
            users.close()
        process = process_of(get_relay(self._alias))
        # Drop the dead hub's readers, or the next hub would share them. A stopped relay does this when it restarts.
        if process.is_new or process.is_running():
            process.realtime.reopen(process.deployment.pauses)

    async def _start(self) -> tuple[Hub, Users]:
        relay = await run_to_completion("start", lambda: running_relay(self._alias))
        hub = await self._make_hub(relay).start()
        users = self._make_users()
        health = LoopHealth(
            "hub logins",
            _log,
            lambda event: None,
            retry_delays=(1.0, self._recheck),
            explain=outage_text,
            uses_relay_database=False,
        )
        checking = repeat(lambda: users.revalidate_sessions(hub.clients), self._recheck, health)
        task = process_of(relay).supervisor.start_task(
            checking, name="zzol-relay-hub logins", is_needed=lambda task: task in self._checking
        )
        self._checking = [task]
        # drain_on() calls the server's SIGTERM handler after draining. If there is no such handler, installing ours
        # would keep the signal from ending the process.
        if threading.current_thread() is threading.main_thread() and callable(signal.getsignal(signal.SIGTERM)):
            hub.drain_on()
        return hub, users

    async def _stop(self) -> None:
        hub, users = await self._running()
        self._starting = None
        checking = self._checking
        self._checking = []
        await end_tasks(checking)
        await hub.stop()
        users.close()
        # Stop the relay now: uvicorn exits by re-raising the signal it received, so exit hooks never run.
        await get_relay(self._alias).__aexit__()
        await run_to_completion("stop", reset_relays)

    async def _lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle lifespan events, forwarding them if the wrapped application supports them (Django doesn't)."""
        begun = False

        async def receiving() -> Message:
            nonlocal begun
            begun, message = True, await receive()
            if message["type"] == "lifespan.startup":
                await self._running()
            return message

        async def sending(message: Message) -> None:
            if message["type"] != "lifespan.startup.complete":
                await self._stop()
            await send(message)

        try:
            await self._application(scope, receiving, sending)
        except Exception:
            if begun:
                raise
        if not begun:
            for _ in ("startup", "shutdown"):
                await sending({"type": f"{(await receiving())['type']}.complete"})


def _http_paths(websocket_path: str) -> frozenset[str]:
    """Return the HTTP transports' paths.

    They share the WebSocket's path prefix, because a proxy may route only that prefix to the ASGI server.
    """
    prefix = f"/{websocket_path}".removesuffix("/connection/websocket")
    return frozenset((prefix + path).strip("/") for path in PATHS)


def _paths(scope: Message) -> tuple[str, str]:
    """Return the request path as given and without ``root_path``, which only some servers include in it."""
    return scope["path"], scope["path"].removeprefix(scope.get("root_path", ""))
