"""``AsyncEmitter``: the emitter for python-socketio's ``AsyncServer``."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Self

from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from zzol_relay.app import Relay
from zzol_relay.app.adapters import log, log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.tasks import LoopLocal, TaskSet
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.database.connections.connection import is_in_memory
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.errors import ConfigurationError, RecordingError, UnknownStreamError
from zzol_relay.base.redis.entry import Entry
from zzol_relay.socketio import commands
from zzol_relay.socketio.forwarding import change_room, check_version, forward_async
from zzol_relay.socketio.sessions import Key, record_command

AnySession = AsyncSession | async_scoped_session[Any] | Session | scoped_session[Any]
_Delivery = Callable[[], Awaitable[object]]


class AsyncEmitter:
    """Has the calls of a ``socketio.AsyncServer``, but they take effect only if your transaction commits.

    ::

        emitter = AsyncEmitter(relay, sio, "socketio")

        await emitter.emit(session, "moved", {"square": 4}, to="ABCD")
        await session.commit()

    ``stream`` is one of the relay's streams, which nothing else uses. Put ``async with emitter:`` into your lifespan.
    It forwards to the clients of this process, and starts and stops the relay unless that is running already.

    Calls with the same ``key`` keep their order. By default all share one, so their transactions commit one at a time.

    With ``testing``, and on SQLite in memory, each commit calls the server itself. That needs no Redis and no tables.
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
        self._delivery_lock = LoopLocal(asyncio.Lock)
        self._has_warned = False
        process_of(relay).adapter_streams.add_adapter(stream, self)

    async def emit(
        self, session: AnySession, event: str, data: Any = None, to: Any = None, *, key: Key = None, **options: Any
    ) -> None:
        """Like ``AsyncServer.emit``, with its ``room``, ``skip_sid`` and ``namespace``. By default, to all clients.

        Raises ``EventError`` for ``callback``, ``ignore_queue``, too much data, and a room that is no str, int or UUID.
        """
        target = _resolved(session)
        if to is not None:
            options["to"] = to
        command = commands.emit_command(self._server, event, data, **options)
        delivery = None
        if self._is_local(target):
            delivery = commands.native_emit(self._server.emit, event, data, options)
        await self._record(target, command, key, delivery, name=event)

    async def enter_room(
        self, session: AnySession, sid: str, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Add a client to a room, after the earlier emits of this ``key`` and before the later ones."""
        await self._change_room(session, commands.member_command(commands.EnterRoom, sid, room, namespace), key)

    async def leave_room(
        self, session: AnySession, sid: str, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Remove a client from a room, after the earlier emits of this ``key``."""
        await self._change_room(session, commands.member_command(commands.LeaveRoom, sid, room, namespace), key)

    async def close_room(
        self, session: AnySession, room: Any, namespace: str | None = None, *, key: Key = None
    ) -> None:
        """Remove all clients from a room, after the earlier emits of this ``key``."""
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
            await stack.enter_async_context(self._relay.subscribe(self._stream, self._forward, on_loss=log_loss))
            self._running = stack.pop_all()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        running = self._running
        self._running = None
        if running is not None:
            await running.aclose()

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        forward_async(self._server, entries, self._tasks)

    def _is_local(self, session: AsyncSession | Session) -> bool:
        if self._testing:
            return True
        # Tests often replace only the application's sessions, and leave its engine as it is.
        bind = (session.sync_session if isinstance(session, AsyncSession) else session).bind
        return process_of(self._relay).database.is_in_memory if bind is None else is_in_memory(bind.engine.url)

    async def _change_room(self, session: AnySession, change: commands.RoomChange, key: Key) -> None:
        async def delivery() -> None:
            change_room(self._server.manager, change)

        target = _resolved(session)
        await self._record(target, change, key, delivery if self._is_local(target) else None)

    async def _record(
        self,
        session: AsyncSession | Session,
        command: commands.Command,
        key: Key,
        delivery: _Delivery | None,
        name: str | None = None,
    ) -> None:
        if delivery is None:
            self._warn_if_not_forwarding()
        deliver = None if delivery is None else self._at_commit(session, delivery)

        def record(target: Session) -> None:
            record_command(self._relay, target, command, stream=self._stream, key=key, name=name, deliver=deliver)

        if isinstance(session, AsyncSession):
            await session.run_sync(record)
        else:
            record(session)

    def _at_commit(self, session: AsyncSession | Session, delivery: _Delivery) -> Callable[[], object]:
        """The delivery as a plain function. Only the commit of an ``AsyncSession`` can wait for it."""
        if isinstance(session, AsyncSession):
            return lambda: await_(delivery())

        async def in_order(started: Awaitable[object]) -> None:
            async with self._delivery_lock.get():
                await started

        loop = asyncio.get_running_loop()

        def deliver() -> None:
            if loop.is_closed():
                asyncio.run(in_order(delivery()))
            else:
                asyncio.run_coroutine_threadsafe(in_order(delivery()), loop)

        return deliver

    def _warn_if_not_forwarding(self) -> None:
        if self._running is None and not self._has_warned and self._server.eio.sockets:
            self._has_warned = True
            log.warning(
                "this process's Socket.IO clients get no recorded emits; add 'async with emitter:' to its lifespan",
                extra={"stream": self._stream},
            )


def _resolved(session: AnySession) -> AsyncSession | Session:
    found = session() if isinstance(session, async_scoped_session | scoped_session) else session
    if not isinstance(found, AsyncSession | Session):
        raise RecordingError(
            f"the first argument must be your AsyncSession or Session, not {type(session).__name__}:"
            " await emitter.emit(session, event, data, to=room)"
        )
    return found
