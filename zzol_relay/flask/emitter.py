"""``Emitter``: the emitter for Flask-SocketIO."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from flask import current_app, has_request_context, request

from zzol_relay.app.adapters import log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.redis.entry import Entry
from zzol_relay.flask.extension import FlaskRelay, add_adapter, session_of
from zzol_relay.socketio import commands
from zzol_relay.socketio.forwarding import change_room, check_version, forward
from zzol_relay.socketio.sessions import Key, record_command


class Emitter:
    """Has the calls of Flask-SocketIO, but they take effect only if ``db.session`` commits.

    ::

        emitter = Emitter(relay, "socketio")

        emitter.emit("moved", {"square": 4}, to="ABCD")
        db.session.commit()

    ``stream`` is one of the relay's streams, which nothing else uses. Create the emitter once, beside the relay.

    Calls with the same ``key`` keep their order. By default all share one, so their transactions commit one at a time.

    With ``app.testing``, unless you start the relay, each commit calls Flask-SocketIO itself. So it does on SQLite in
    memory. That needs no Redis and no tables.
    """

    def __init__(self, relay: FlaskRelay, stream: str) -> None:
        if not isinstance(relay, FlaskRelay):
            raise ConfigurationError(f"write Emitter(relay, stream) with a FlaskRelay, not {type(relay).__name__}")
        self._relay = relay
        self._stream = stream
        add_listener = relay.listener(stream, on_loss=log_loss)
        add_adapter(relay, stream, self)
        add_listener(self._forward)

    def emit(self, event: str, data: Any = None, *, broadcast: bool = False, key: Key = None, **options: Any) -> None:
        """Like ``flask_socketio.emit()``. By default, it goes to the handler's client, in the handler's namespace.

        The options are ``to``, ``room``, ``include_self``, ``skip_sid`` and ``namespace``. Raises ``EventError`` for
        ``callback``, ``ignore_queue``, too much data, and a room that is no str, int or UUID.
        """
        room = options.pop("room", None)
        to = options.pop("to", None) or room
        if to is None and not broadcast:
            to = _sender("to", "pass to=room, or broadcast=True for all clients")
        options.setdefault("namespace", _of_handler("namespace"))
        self.server_emit(event, data, to=to, key=key, **options)

    def server_emit(
        self, event: str, data: Any = None, *, include_self: bool = True, key: Key = None, **options: Any
    ) -> None:
        """Like ``socketio.emit()``. By default, it goes to all clients, in the namespace ``/``. See ``emit``."""
        if not include_self and not options.get("skip_sid"):
            options["skip_sid"] = _sender("include_self", "pass skip_sid instead")
        socketio = _socketio()
        # For Flask-SocketIO, an empty room means all clients.
        as_for_server = options | {"room": options.get("room") or None}
        command = commands.emit_command(socketio.server, event, data, **as_for_server)
        deliver = None
        if self._is_local():
            deliver = commands.native_emit(socketio.emit, event, data, options)
        self._record(command, key, deliver, name=event)

    def enter_room(self, room: Any, *, sid: str | None = None, namespace: str | None = None, key: Key = None) -> None:
        """Like ``flask_socketio.join_room()``, after the earlier emits of this ``key`` and before the later ones."""
        sid = sid or _sender("sid", "pass sid=")
        namespace = namespace or _of_handler("namespace")
        self._change_room(commands.member_command(commands.EnterRoom, sid, room, namespace), key)

    def leave_room(self, room: Any, *, sid: str | None = None, namespace: str | None = None, key: Key = None) -> None:
        """Like ``flask_socketio.leave_room()``, after the earlier emits of this ``key``."""
        sid = sid or _sender("sid", "pass sid=")
        namespace = namespace or _of_handler("namespace")
        self._change_room(commands.member_command(commands.LeaveRoom, sid, room, namespace), key)

    def close_room(self, room: Any, namespace: str | None = None, *, key: Key = None) -> None:
        """Like ``flask_socketio.close_room()``, after the earlier emits of this ``key``."""
        namespace = namespace or _of_handler("namespace")
        self._change_room(commands.close_command(room, namespace), key)

    def _change_room(self, change: commands.RoomChange, key: Key) -> None:
        deliver = functools.partial(change_room, _socketio().server.manager, change)
        self._record(change, key, deliver if self._is_local() else None)

    def _record(
        self, command: commands.Command, key: Key, deliver: Callable[[], object] | None, name: str | None = None
    ) -> None:
        session = session_of(self._relay)
        record_command(self._relay.current, session, command, stream=self._stream, key=key, name=name, deliver=deliver)

    def _is_local(self) -> bool:
        process = process_of(self._relay.current)
        return process.database.is_in_memory or (current_app.testing and not process.is_running())

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        forward(_socketio().server, entries)


def _socketio() -> Any:
    if "socketio" not in current_app.extensions:
        raise ConfigurationError("the emitter needs Flask-SocketIO in this application; call socketio.init_app(app)")
    socketio = current_app.extensions["socketio"]
    check_version(socketio.server)
    return socketio


def _of_handler(name: str) -> str | None:
    return getattr(request, name, None) if has_request_context() else None


def _sender(argument: str, advice: str) -> str:
    sid = _of_handler("sid")
    if sid is None:
        raise InvalidEventError(argument, f"there is no current client outside a Socket.IO handler; {advice}")
    return sid
