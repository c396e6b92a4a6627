"""Start an application's relay once in each process that serves requests, and stop it at exit.

Nothing starts while the application is loading, because servers may still fork or monkey patch afterward, and CLI
commands don't need a running relay.
"""

from __future__ import annotations

import contextvars
import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import Engine

from zzol_relay.app import Relay
from zzol_relay.app.forks import detect_fork
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import Once, get_logger
from zzol_relay.base.private_access import call_before_exit, check_exit_hook
from zzol_relay.base.redis.entry import Entry
from zzol_relay.flask.contexts import in_app_context
from zzol_relay.socketio.backlog import without_backlog
from zzol_relay.subscriptions.subscription import Listener, Loss

if TYPE_CHECKING:
    from flask import Flask

_log = get_logger("zzol_relay")

_START_TIMEOUT_SECONDS = 10.0
"""How long a request waits for the relay to start. After that, startup continues in the background."""

_listening: weakref.WeakValueDictionary[tuple[object, ...], Relay] = weakref.WeakValueDictionary()
"""The relay that delivers to each listener or ``SocketIO``, by process, receiver, Redis and stream."""


class DeclaredListener(NamedTuple):
    stream: str
    listener: Listener
    on_loss: Callable[[Loss], None]
    batch: bool
    is_emitter: bool = False


class Lifecycle:
    """Starts and stops the relay of one application. Any thread may call ``start``."""

    def __init__(self, app: Flask, relay: Relay, engine: Engine) -> None:
        self.app = app
        self.relay = relay
        self._engine = engine
        self._listeners: list[DeclaredListener] = []
        self._created_pid = os.getpid()
        self._started: dict[int, threading.Event] = {}
        """Events that are set once startup has finished, keyed by PID because a forked child inherits this dict."""
        self._is_exiting = False
        self._exit_warning = Once()

    def add_listener(self, declared: DeclaredListener) -> None:
        if os.getpid() in self._started:
            raise ConfigurationError(f"declare the listener of {declared.stream!r} before the first request")
        self._listeners.append(declared)

    def start_with_first_request(self) -> None:
        """Wrap the WSGI application so that the first request starts the relay.

        ``before_request`` is not enough, because Socket.IO's requests never reach it.
        """
        check_exit_hook()
        app = self.app
        wsgi_app = app.wsgi_app
        request_context = app.request_context

        def serve(environ: dict[str, Any], start_response: Any) -> Any:
            if not app.testing:
                self.start()
            return wsgi_app(environ, start_response)

        def make_context(environ: dict[str, Any]) -> Any:
            # Every view and Socket.IO handler gets here. At startup, it would be too early: a server may still patch.
            if self._listeners and not app.testing:
                _require_monkey_patching(app)
            # If Flask-SocketIO is initialized after us, its middleware does not call ours.
            is_socketio_event = "flask.app" in environ
            if is_socketio_event and not app.testing:
                self.start()
            return request_context(environ)

        vars(app).update(wsgi_app=serve, request_context=make_context)

    def start(self) -> None:
        started = self._started.get(os.getpid()) or self._spawn_start()
        # Concurrent requests wait, so that no client joins a room before the subscriptions have begun.
        started.wait(_START_TIMEOUT_SECONDS)
        if self._is_exiting and self._exit_warning.is_first():
            _log.error(
                "the main thread has ended, so this process runs no relay and no listeners;"
                " if your server runs in another thread, join() that thread"
            )

    def _spawn_start(self) -> threading.Event:
        """Start the relay on a separate thread, so that a request timeout can't interrupt startup."""
        ours = threading.Event()
        started = self._started.setdefault(os.getpid(), ours)
        if started is not ours:
            return started
        try:
            call_before_exit(self._stop)
        except RuntimeError:
            self._is_exiting = True
            started.set()
            return started

        def run() -> None:
            try:
                # Background tasks must not inherit the caller's application context or trace.
                contextvars.Context().run(self._start)
            except Exception:
                _log.exception("could not start the relay; fix the cause, and restart this process")
            finally:
                started.set()

        threading.Thread(target=run, name="zzol-relay-start", daemon=True).start()
        return started

    def _stop(self) -> None:
        self._is_exiting = True
        self.relay.stop()

    def _start(self) -> None:
        detect_fork()
        process = process_of(self.relay)
        if process.is_new:
            if os.getpid() != self._created_pid:
                # Handlers must not use connections inherited from the parent process.
                self._engine.dispose(close=False)
            # stop() may have been called since the check.
            process.start(restart=False, may_wait=True)
        for declared in self._listeners:
            listener: Listener = in_app_context(self.app, declared.listener)
            socketio = self.app.extensions.get("socketio")
            if not declared.is_emitter:
                self._warn_if_duplicate(declared)
            elif socketio is not None:
                listener = self._once_per_socketio(socketio, declared.stream, listener)
            is_running_emitter = declared.is_emitter and process.is_running()
            if is_running_emitter and socketio is not None and not _has_earlier_clients(socketio.server):
                listener = without_backlog(self.relay, declared.stream, listener)
            on_loss = in_app_context(self.app, declared.on_loss)
            process.subscribe_in_background(declared.stream, listener, on_loss, batch=declared.batch)
            if declared.is_emitter and socketio is not None:
                # Otherwise, a later application could take over while our first entries are still on their way.
                self._claim(socketio, declared.stream)

    def _once_per_socketio(self, socketio: object, stream: str, forward: Listener) -> Listener:
        """Wrap an emitter's listener, so that only one of the applications that share ``socketio`` forwards to it."""

        def forward_if_ours(name: str, entries: Sequence[Entry]) -> None:
            if self._claim(socketio, stream):
                forward(name, entries)

        return forward_if_ours

    def _warn_if_duplicate(self, declared: DeclaredListener) -> None:
        """Warn if another application of this process passes the same entries to the same function.

        Both calls are still made, because the function may act on ``current_app``, for example to clear its cache.
        """
        if process_of(self.relay).is_running() and not self._claim(declared.listener, declared.stream):
            _log.warning(
                "two Flask applications in this process run the same listener, so clients can get each event twice;"
                " give one of them its own FlaskRelay without listeners",
                extra={"application": self.app.name, "stream": declared.stream},
            )

    def _claim(self, receiver: object, stream: str) -> bool:
        """Register our relay as the one that delivers ``stream`` to ``receiver``, unless another running relay is."""
        settings = self.relay.settings
        key = (os.getpid(), id(receiver), settings.redis_url, settings.key_prefix, stream)
        owner = _listening.setdefault(key, self.relay)
        if owner is self.relay:
            return True
        if process_of(owner).is_running():
            return False
        _listening[key] = self.relay
        return True


def _require_monkey_patching(app: Flask) -> None:
    """Raise ``ConfigurationError`` if Flask-SocketIO uses greenlets without monkey patching.

    It picks gevent or eventlet whenever one is installed, and their queues aren't safe to use from native threads.
    """
    mode = getattr(app.extensions.get("socketio"), "async_mode", None)
    if mode in ("gevent", "gevent_uwsgi"):
        monkey = sys.modules.get("gevent.monkey")
        is_patched = monkey is not None and monkey.is_module_patched("threading")
    elif mode == "eventlet":
        is_patched = sys.modules["eventlet.patcher"].is_monkey_patched("thread")
    else:
        return
    if not is_patched:
        raise ConfigurationError(
            f"Flask-SocketIO uses {mode} without monkey patching, so clients would get events late or never;"
            ' patch at the top of your program, or pass async_mode="threading" to SocketIO'
        )


def _has_earlier_clients(server: Any) -> bool:
    """Return whether clients may have connected before the relay started, and so should receive the backlog.

    Our hooks start the relay, and wait for it, before a connect handler runs. In a namespace without such a handler,
    Socket.IO's middleware can accept clients without going through those hooks.
    """
    for namespace in tuple(server.manager.get_namespaces()):
        has_function = "connect" in server.handlers.get(namespace, ())
        has_method = hasattr(server.namespace_handlers.get(namespace), "on_connect")
        if not has_function and not has_method:
            return True
    return False
