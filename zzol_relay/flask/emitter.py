"""A transactional emitter for Flask-SocketIO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flask import current_app, has_request_context, request

from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.redis.entry import Entry
from zzol_relay.flask.extension import FlaskRelay, add_emitter, applications_of, session_of
from zzol_relay.socketio import commands
from zzol_relay.socketio.forwarding import check_version, forward
from zzol_relay.socketio.local_delivery import EmitCall, flask_delivery
from zzol_relay.socketio.recipients import with_one_recipient
from zzol_relay.socketio.sessions import Key, record_command


class Emitter:
    """Provides Flask-SocketIO's emit and room functions, but they take effect only if ``db.session`` commits.

    ::

        emitter = Emitter(relay, "socketio")

        db.session.add(move)
        db.session.flush()
        emitter.emit("moved", {"square": 4}, to=move.game_id)
        db.session.commit()

    Flush the session before you emit. Until then, generated keys and foreign keys are None, and ``to=None`` raises an
    error. An empty list of recipients reaches nobody.

    Create the emitter once, alongside the relay. ``stream`` must be one of the relay's streams, and must not be used
    for anything else. Calls with the same ``key`` take effect in order. By default, all calls share one key, so their
    transactions commit one at a time.

    If ``app.testing`` is set and you haven't started the relay, or if the database is in-memory SQLite, each commit
    delivers straight to the clients, without Redis or the relay's tables. If you mock ``socketio.emit()``, the commit
    calls your mock.
    """

    def __init__(self, relay: FlaskRelay, stream: str) -> None:
        if not isinstance(relay, FlaskRelay):
            raise ConfigurationError(f"write Emitter(relay, stream) with a FlaskRelay, not {type(relay).__name__}")
        self._relay = relay
        self._stream = stream
        add_emitter(relay, stream, self, self._forward)

    def emit(self, event: str, data: Any = None, *, broadcast: bool = False, key: Key = None, **options: Any) -> None:
        """Emit an event, like ``flask_socketio.emit()``. The defaults are the current client and namespace.

        The supported options are ``to``, ``room``, ``include_self``, ``skip_sid`` and ``namespace``. Raises
        ``EventError`` if you pass ``callback`` or ``ignore_queue``, if the data is too large, or if a room isn't a str,
        int or UUID.
        """
        options = with_one_recipient(options)
        if "room" in options:
            options["to"] = options.pop("room")
        if "to" not in options and not broadcast:
            options["to"] = _require_current_sid("to", "pass to=room, or broadcast=True for all clients")
        options.setdefault("namespace", _request_attribute("namespace"))
        self.server_emit(event, data, key=key, **options)

    def server_emit(
        self, event: str, data: Any = None, *, include_self: bool = True, key: Key = None, **options: Any
    ) -> None:
        """Emit an event, like ``socketio.emit()``. The defaults are all clients and the ``/`` namespace.

        See ``emit`` for the options and exceptions.
        """
        if not include_self and not options.get("skip_sid"):
            options["skip_sid"] = _require_current_sid("include_self", "pass skip_sid instead")
        options = with_one_recipient(options)
        command = commands.emit_command(_packet_class(self._socketio()), event, data, **options)
        self._record(command, key, EmitCall(event, data, options))

    def enter_room(self, room: Any, *, sid: str | None = None, namespace: str | None = None, key: Key = None) -> None:
        """Add a client to a room, like ``flask_socketio.join_room()``, in order with emits for the same ``key``."""
        sid = sid or _require_current_sid("sid", "pass sid=")
        namespace = namespace or _request_attribute("namespace")
        self._record(commands.member_command(commands.EnterRoom, sid, room, namespace), key)

    def leave_room(self, room: Any, *, sid: str | None = None, namespace: str | None = None, key: Key = None) -> None:
        """Remove a client from a room, like ``flask_socketio.leave_room()``, after earlier emits for this ``key``."""
        sid = sid or _require_current_sid("sid", "pass sid=")
        namespace = namespace or _request_attribute("namespace")
        self._record(commands.member_command(commands.LeaveRoom, sid, room, namespace), key)

    def close_room(self, room: Any, namespace: str | None = None, *, key: Key = None) -> None:
        """Close a room, like ``flask_socketio.close_room()``, after earlier emits for this ``key``."""
        namespace = namespace or _request_attribute("namespace")
        self._record(commands.close_command(room, namespace), key)

    def _record(self, command: commands.Command, key: Key, call: EmitCall | None = None) -> None:
        socketio = self._socketio()
        local = flask_delivery(socketio, call) if self._is_local() else None
        name = None if call is None else call.event
        session = session_of(self._relay)
        record_command(self._relay.current, session, command, stream=self._stream, key=key, name=name, local=local)

    def _socketio(self) -> Any:
        """Return the current application's ``SocketIO``.

        If it has none, fall back to the relay's newest application that has one, and finally to None.
        """
        socketio = current_app.extensions.get("socketio")
        if socketio is None:
            others = (app.extensions.get("socketio") for app in reversed(applications_of(self._relay)))
            socketio = next((each for each in others if each is not None), None)
        if socketio is not None:
            check_version(socketio.server)
        return socketio

    def _is_local(self) -> bool:
        process = process_of(self._relay.current)
        return process.database.is_in_memory or (current_app.testing and not process.is_running())

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        # An application without Socket.IO has no clients.
        if "socketio" in current_app.extensions:
            forward(self._socketio().server, entries)


def _packet_class(socketio: Any) -> Any:
    """Return the packet class that the server encodes with, or Socket.IO's default if there is no server."""
    if socketio is not None:
        return socketio.server.packet_class
    try:
        from socketio.packet import Packet
    except ImportError:
        raise ConfigurationError("the emitter needs Flask-SocketIO; install it") from None
    return Packet


def _request_attribute(name: str) -> str | None:
    return getattr(request, name, None) if has_request_context() else None


def _require_current_sid(argument: str, advice: str) -> str:
    sid = _request_attribute("sid")
    if sid is None:
        raise InvalidEventError(argument, f"there is no current client outside a Socket.IO handler; {advice}")
    return sid
