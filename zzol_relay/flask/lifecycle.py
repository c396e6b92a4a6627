"""Starts an application's relay once in each process that serves requests, and stops it at the exit.

Nothing starts while the application loads: servers fork and patch after that, and commands need no running relay.
"""

from __future__ import annotations

import contextvars
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import Engine

from zzol_relay.app import Relay
from zzol_relay.app.entrance import process_of
from zzol_relay.app.forks import notice_fork
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.subscriptions.subscription import Listener, Loss

if TYPE_CHECKING:
    from flask import Flask

_log = get_logger("zzol_relay")


class DeclaredListener(NamedTuple):
    stream: str
    listener: Listener
    on_loss: Callable[[Loss], None]


class Lifecycle:
    """One instance per application. Any thread may call ``start``."""

    def __init__(self, app: Flask, relay: Relay, engine: Engine) -> None:
        self.app = app
        self.relay = relay
        self._engine = engine
        self._listeners: list[DeclaredListener] = []
        self._created_pid = os.getpid()
        self._started_pid: int | None = None
        self._locks: dict[int, threading.Lock] = {}
        """By process id, because an inherited lock may be held, or be from before gevent's patches."""

    def add_listener(self, declared: DeclaredListener) -> None:
        if self._started_pid == os.getpid():
            raise ConfigurationError(f"declare the listener of {declared.stream!r} before the first request")
        self._listeners.append(declared)

    def start_with_first_request(self) -> None:
        """``before_request`` is not enough, because Socket.IO's requests never reach it."""
        app = self.app
        wsgi_app = app.wsgi_app
        request_context = app.request_context

        def serve(environ: dict[str, Any], start_response: Any) -> Any:
            if not app.testing:
                self.start()
            return wsgi_app(environ, start_response)

        def make_context(environ: dict[str, Any]) -> Any:
            # If Flask-SocketIO is initialized after us, its middleware does not call ours.
            is_socketio_event = "flask.app" in environ
            if is_socketio_event and not app.testing:
                self.start()
            return request_context(environ)

        vars(app).update(wsgi_app=serve, request_context=make_context)

    def start(self) -> None:
        pid = os.getpid()
        if self._started_pid == pid:
            return
        # Concurrent requests wait, so that no client joins a room before the subscriptions have begun.
        with self._locks.setdefault(pid, threading.Lock()):
            if self._started_pid == pid:
                return
            try:
                # Background tasks must not inherit the caller's application context or trace.
                contextvars.Context().run(self._start)
            finally:
                self._started_pid = pid

    def _start(self) -> None:
        notice_fork()
        process = process_of(self.relay)
        if process.is_new:
            if os.getpid() != self._created_pid:
                # Handlers must not use connections of the parent process.
                self._engine.dispose(close=False)
            # From Python 3.12 on, the functions of atexit cannot start threads, and stopping needs one.
            threading._register_atexit(self.relay.stop)  # type: ignore[attr-defined]
            self.relay.start()
        if self._listeners:
            _warn_if_not_patched(self.app)
        for declared in self._listeners:
            process.subscribe_in_background(declared.stream, declared.listener, declared.on_loss)


def _warn_if_not_patched(app: Flask) -> None:
    """Flask-SocketIO uses gevent or eventlet whenever one is installed. Their queues are not for native threads."""
    mode = getattr(app.extensions.get("socketio"), "async_mode", None)
    if mode in ("gevent", "gevent_uwsgi"):
        monkey = sys.modules.get("gevent.monkey")
        is_patched = monkey is not None and monkey.is_module_patched("threading")
    elif mode == "eventlet":
        is_patched = sys.modules["eventlet.patcher"].is_monkey_patched("thread")
    else:
        return
    if not is_patched:
        _log.warning(
            "Flask-SocketIO uses greenlets without monkey patching, so what a listener emits can be late or lost;"
            ' patch at the top of your program, or pass async_mode="threading" to SocketIO',
            extra={"async_mode": mode},
        )
