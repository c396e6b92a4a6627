"""Server features that ASGI lacks: detecting shutdown, aborting a connection and measuring its unsent bytes.

When uvicorn shuts down, for example after ``--limit-max-requests``, it stops listening and waits for all responses to
finish before notifying the application. A streaming response would therefore block the shutdown. uvicorn also waits
forever on a socket whose client has stopped reading. Ending every response after a few seconds wouldn't solve this: the
stopping server would accept no requests during those seconds, and the reconnects would make presence flicker.

This module relies on these server internals:

- uvicorn's ``Server`` and gunicorn's ``ASGIWorker``: a task on the event loop is running one of their methods, and
  their ``servers`` attribute lists the listening asyncio servers.
- uvicorn's ``Server.server_state.connections``, and each connection's ``transport``, ``scope``, ``client`` and
  ``pipeline``.

If uvicorn lacks them, we log a warning and everything else keeps working. ``test_server_stops.py`` covers them.

``find_transport`` expects uvicorn's connection to be the ``self`` of either the handler task's coroutine or Starlette's
``_receive``. If it is neither, conflation (dropping superseded "latest only" events) doesn't start until the server's
buffers are full. ``test_conflation.py`` covers both lookups.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.hub")

_CHECK_INTERVAL_SECONDS = 0.1
_ABORT_INTERVAL_SECONDS = 1.0
"""Minimum time between rounds of aborts, because each round scans all the server's connections."""
_MODULES_OF_SERVERS = ("uvicorn.server", "gunicorn.workers.gasgi")


class ConnectionHandle:
    """A handle on the connection behind a request or WebSocket. Does nothing on unsupported servers, like Daphne."""

    __slots__ = ("_watch", "client", "state")

    def __init__(self, scope: Mapping[str, Any]) -> None:
        self._watch = _watch_at(_port_of(scope.get("server")))
        self.client = scope.get("client")
        self.state = scope.get("state")
        """Identifies the request: uvicorn creates one per request, and it survives if middleware copies the scope."""

    @contextlib.contextmanager
    def on_shutdown(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call ``callback`` once if the server stops listening during this block. The callback must not raise."""
        if self._watch is None:
            yield
            return
        self._watch.add(callback)
        try:
            yield
        finally:
            self._watch.discard(callback)

    def abort_if_unread(self, after: float) -> None:
        """Abort the connection if its client has not read all bytes within ``after`` seconds."""
        if self._watch is not None:
            asyncio.get_running_loop().call_later(after, self._watch.abort_soon, self)


def find_transport(socket: object) -> asyncio.WriteTransport | None:
    """Return uvicorn's transport for the current task's WebSocket, or None, without scanning all connections."""
    state = getattr(socket, "scope", {}).get("state")
    if state is None:
        return None
    for candidate in _possible_connections(socket):
        is_of_uvicorn = any(base.__module__.startswith("uvicorn.") for base in type(candidate).__mro__)
        scope = getattr(candidate, "scope", None) or {}
        if is_of_uvicorn and scope.get("state") is state:
            return getattr(candidate, "transport", None)
    return None


def _possible_connections(socket: object) -> Iterator[object]:
    # This fails if a middleware wraps ``receive``.
    yield getattr(getattr(socket, "_receive", None), "__self__", None)
    # This fails if the application serves the socket in a task of its own.
    task = asyncio.current_task()
    frame = getattr(task and task.get_coro(), "cr_frame", None)
    if frame is not None:
        yield frame.f_locals.get("self")


class _ServerWatcher:
    """Watches one server through a weak reference. Timers only run while callbacks or aborts are pending."""

    def __init__(self, server: Any) -> None:
        self._server = weakref.ref(server)
        self._shutdown_callbacks: set[Callable[[], None]] = set()
        self._next_check: asyncio.TimerHandle | None = None
        self._to_abort: list[ConnectionHandle] = []
        self._last_abort = -math.inf

    @property
    def is_listening(self) -> bool:
        server = self._server()
        return server is not None and any(each.is_serving() for each in server.servers)

    def add(self, callback: Callable[[], None]) -> None:
        self._shutdown_callbacks.add(callback)
        if self._next_check is None:
            self._check_later()

    def discard(self, callback: Callable[[], None]) -> None:
        self._shutdown_callbacks.discard(callback)
        if not self._shutdown_callbacks and self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None

    def _check_later(self) -> None:
        self._next_check = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_SECONDS, self._check)

    def _check(self) -> None:
        if self.is_listening:
            self._check_later()
            return
        self._next_check = None
        while self._shutdown_callbacks:
            callback = self._shutdown_callbacks.pop()
            callback()

    def abort_soon(self, handle: ConnectionHandle) -> None:
        if not self._to_abort:
            delay = max(0.0, self._last_abort + _ABORT_INTERVAL_SECONDS - time.monotonic())
            asyncio.get_running_loop().call_later(delay, self._abort)
        self._to_abort.append(handle)

    def _abort(self) -> None:
        handles = self._to_abort
        self._to_abort = []
        self._last_abort = time.monotonic()
        # gunicorn has no connection list, but closes its connections itself after graceful_timeout.
        server_state = getattr(self._server(), "server_state", None)
        if server_state is None:
            return
        states = {id(each.state) for each in handles if each.state is not None}
        clients = {tuple(each.client) for each in handles if each.client}
        for connection in tuple(server_state.connections):
            scope = getattr(connection, "scope", None) or {}
            is_its_request = id(scope.get("state")) in states
            # With pipelining, ``scope`` belongs to a later request, so match by client address instead. Proxies don't
            # pipeline, so this doesn't affect their connections.
            is_its_pipeline = bool(getattr(connection, "pipeline", None)) and connection.client in clients
            if (is_its_request or is_its_pipeline) and connection.transport.get_write_buffer_size():
                connection.transport.abort()


_watches: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, dict[object, _ServerWatcher | None]]
_watches = weakref.WeakKeyDictionary()
"""Watchers cached by event loop and port, because finding a server means inspecting every task."""


def _watch_at(port: object) -> _ServerWatcher | None:
    known = _watches.setdefault(asyncio.get_running_loop(), {})
    watch = known.get(port)
    # A new server may have reused the port of one that stopped.
    if port not in known or (watch is not None and not watch.is_listening):
        server = _find_server(port)
        watch = None if server is None else _ServerWatcher(server)
        known[port] = watch
    return watch


def _find_server(port: object) -> Any:
    servers = []
    runs_uvicorn = False
    for frame in _frames_of_all_tasks():
        module = frame.f_globals.get("__name__", "")
        runs_uvicorn = runs_uvicorn or module.startswith("uvicorn.")
        if module in _MODULES_OF_SERVERS and _is_a_server(frame.f_locals.get("self")):
            servers.append(frame.f_locals["self"])
    if runs_uvicorn and not servers:
        _log.warning(
            "cannot detect when this uvicorn server shuts down, so an open connection may keep it from stopping;"
            " run it with --timeout-graceful-shutdown 10"
        )
    # One loop can run several servers. A server that is shutting down no longer has any ports to match.
    on_this_port = [each for each in servers if port in _ports_of(each)]
    stopping = [each for each in servers if not _ports_of(each)]
    return next(iter(on_this_port or stopping or servers), None)


def _frames_of_all_tasks() -> Iterator[FrameType]:
    for task in asyncio.all_tasks():
        step: Any = task.get_coro()
        while getattr(step, "cr_frame", None) is not None:
            yield step.cr_frame
            step = step.cr_await


def _is_a_server(candidate: Any) -> bool:
    listening = getattr(candidate, "servers", None)
    if not isinstance(listening, list) or not listening:
        return False
    if not all(hasattr(each, "is_serving") and hasattr(each, "sockets") for each in listening):
        return False
    is_of_gunicorn = hasattr(candidate, "cfg")
    if is_of_gunicorn:
        return True
    connections = getattr(getattr(candidate, "server_state", None), "connections", None)
    if connections is None:
        return False
    # Use any() rather than all(), because a WebSocket has no scope until its handshake has been read.
    return not connections or any(map(_can_be_aborted, connections))


def _can_be_aborted(connection: Any) -> bool:
    # HTTP/2 connections are shared by many requests, and uvicorn itself resets the stream of an unfinished response.
    is_multiplexed = "h2" in type(connection).__module__
    return is_multiplexed or (hasattr(connection, "scope") and hasattr(connection, "transport"))


def _ports_of(server: Any) -> set[object]:
    return {_port_of(each.getsockname()) for listening in server.servers for each in listening.sockets or ()}


def _port_of(address: Any) -> object:
    """Return the address's port, or None for a Unix socket."""
    return address[1] if isinstance(address, tuple | list) else None
