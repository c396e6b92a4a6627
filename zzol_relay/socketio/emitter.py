"""``AsyncEmitter``: the emitter for python-socketio's ``AsyncServer``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any, Self

from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from zzol_relay.app import Relay
from zzol_relay.app.adapters import log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.executors import run_to_completion
from zzol_relay.base.background.stopping import shield_from_cancel_scopes
from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.database.connections.connection import is_in_memory
from zzol_relay.base.errors import ConfigurationError, RecordingError, UnknownStreamError
from zzol_relay.base.redis.entry import Entry
from zzol_relay.socketio import commands
from zzol_relay.socketio.backlog import without_backlog
from zzol_relay.socketio.forwarding import check_version, forward_async
from zzol_relay.socketio.local_delivery import AsyncDelivery, EmitCall
from zzol_relay.socketio.recipients import with_one_recipient
from zzol_relay.socketio.sessions import Key, record_command
from zzol_relay.subscriptions.subscription import Listener

AnySession = AsyncSession | async_scoped_session[Any] | Session | scoped_session[Any]


class _Everyone:
    """The default recipient. None can't serve as that, because it's what an unflushed key holds."""

    def __repr__(self) -> str:
        return "EVERYONE"


_EVERYONE = _Everyone()


class AsyncEmitter:
    """Mirrors the methods of ``socketio.AsyncServer``, but each call takes effect only if your transaction commits.

    ::

        emitter = AsyncEmitter(relay, sio, "socketio")

        session.add(move)
        await session.flush()
        await emitter.emit(session, "moved", {"square": 4}, to=move.game_id)
        await session.commit()

    Flush before you emit. Until then, generated keys and foreign keys are None, and ``to=None`` raises an error.

    ``stream`` must be one of the relay's streams, reserved for this emitter. Put ``async with emitter:`` in your
    application's lifespan. The block forwards events to this process's clients. It also starts and stops the relay,
    unless the relay is already running.

    Calls with the same ``key`` are delivered in order. By default, all calls share one key, so their transactions
    commit one at a time.

    With ``testing``, or on an in-memory SQLite database, each commit sends directly to the clients, so you need neither
    Redis nor the relay's tables. If you mock the server's ``emit()``, the commit calls your mock.
    """

    def __init__(self, relay: Relay, server: Any, stream: str, *, testing: bool = False) -> None:
        is_async_server = hasattr(server, "packet_class") and inspect.iscoroutinefunction(server.emit)
        if not isinstance(relay, Relay) or not is_async_server:
            raise ConfigurationError(
                "write AsyncEmitter(relay, sio, stream) with a Relay and a socketio.AsyncServer;"
                " with Flask-SocketIO, use zzol_relay.flask.Emitter"
            )
        check_version(server)
        if stream not in relay.streams:
            raise UnknownStreamError(stream, tuple(relay.streams))
        self._relay = relay
        self._server = server
        self._stream = stream
        self._testing = read("testing", testing, bool)
        self._running: AsyncExitStack | None = None
        self._tasks = TaskSet()
        self._local_delivery = AsyncDelivery(server)
        self._has_run = False
        process_of(relay).adapter_streams.add_adapter(stream, self)

    async def emit(
        self, session: AnySession, event: str, data: Any = None, to: Any = _EVERYONE, *, key: Key = None, **options: Any
    ) -> None:
        """Emit an event when the session commits. By default, it goes to all clients.

        Like ``AsyncServer.emit``, this accepts ``room``, ``skip_sid`` and ``namespace``. An empty list of recipients
        reaches nobody.

        Raises ``EventError`` if you pass ``callback`` or ``ignore_queue``, if the data is too large, or if a room isn't
        a str, an int or a UUID.
        """
        target = _resolved(session)
        if to is not _EVERYONE:
            options["to"] = to
        options = with_one_recipient(options)
        command = commands.emit_command(self._server.packet_class, event, data, **options)
        await self._record(target, command, key, EmitCall(event, data, options))

    async def enter_room(
        self, session: AnySession, sid: str, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Add a client to a room, after earlier emits with the same ``key`` and before later ones."""
        await self._change_room(session, commands.member_command(commands.EnterRoom, sid, room, namespace), key)

    async def leave_room(
        self, session: AnySession, sid: str, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Remove a client from a room, after earlier emits with the same ``key``."""
        await self._change_room(session, commands.member_command(commands.LeaveRoom, sid, room, namespace), key)

    async def close_room(
        self, session: AnySession, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Remove all clients from a room, after earlier emits with the same ``key``."""
        await self._change_room(session, commands.close_command(room, namespace), key)

    async def __aenter__(self) -> Self:
        process = process_of(self._relay)
        if self._testing or process.database.is_in_memory:
            return self
        if self._running is not None:
            raise ConfigurationError("this emitter is running already; write 'async with emitter:' once in a process")
        async with AsyncExitStack() as stack:
            if not process.is_running():
                await stack.enter_async_context(self._relay)
            stack.push_async_callback(self._tasks.end)
            listener = await self._listener()
            await stack.enter_async_context(self._relay.subscribe(self._stream, listener, on_loss=log_loss, batch=True))
            self._running = stack.pop_all()
        self._has_run = True
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        running = self._running
        self._running = None
        if running is not None:
            with shield_from_cancel_scopes():
                await running.aclose()

    async def _listener(self) -> Listener:
        read_backlog = functools.partial(without_backlog, self._relay, self._stream, self._forward)
        listener = await run_to_completion("backlog", read_backlog)
        # Don't skip the backlog if clients are already connected: they may be waiting for those events.
        return self._forward if self._server.eio.sockets else listener

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        forward_async(self._server, entries, self._tasks)

    def _is_local(self, session: AsyncSession | Session) -> bool:
        if self._testing:
            return True
        # Prefer the session's bind, because tests often replace the application's sessions but not its engine.
        bind = _sync_session(session).bind
        return process_of(self._relay).database.is_in_memory if bind is None else is_in_memory(bind.engine.url)

    async def _change_room(self, session: AnySession, change: commands.RoomChange, key: Key) -> None:
        await self._record(_resolved(session), change, key)

    async def _record(
        self, session: AsyncSession | Session, command: commands.Command, key: Key, call: EmitCall | None = None
    ) -> None:
        local = None
        if self._is_local(session):
            local = self._local_delivery.of(session, call)
        else:
            self._require_forwarding()
        name = None if call is None else call.event

        def record(target: Session) -> None:
            record_command(self._relay, target, command, stream=self._stream, key=key, name=name, local=local)

        if isinstance(session, AsyncSession):
            await session.run_sync(record)
        else:
            record(session)

    def _require_forwarding(self) -> None:
        # A process without clients, such as a task worker, only records. Clients may also linger during a shutdown.
        if not self._has_run and self._server.eio.sockets:
            raise ConfigurationError(
                "this process's Socket.IO clients would get no recorded emits; add 'async with emitter:' to its"
                " lifespan"
            )


def _sync_session(session: AsyncSession | Session) -> Session:
    return session.sync_session if isinstance(session, AsyncSession) else session


def _resolved(session: AnySession) -> AsyncSession | Session:
    found = session() if isinstance(session, async_scoped_session | scoped_session) else session
    if not isinstance(found, AsyncSession | Session):
        raise RecordingError(
            f"the first argument must be your AsyncSession or Session, not {type(session).__name__}:"
            " await emitter.emit(session, event, data, to=room)"
        )
    return found
