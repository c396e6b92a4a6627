"""Deliver an emitter's commands directly on commit, for an application's tests.

The commit normally forwards the encoded frames, as in production. However, if the application intercepts Socket.IO's
``emit()`` with a mock, a spy, a subclass or a message queue, the commit calls ``emit()`` instead, so that the
intercepting code sees the call.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable, Sequence
from types import MethodType
from typing import Any, NamedTuple

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from zzol_relay.app import Relay
from zzol_relay.app.local_delivery import LocalDelivery
from zzol_relay.base.background.tasks import LoopLocal, TaskSet
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.events.event import Event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.socketio.commands import COLLECTIONS
from zzol_relay.socketio.forwarding import forward, forward_async

Prepare = Callable[[Relay, Event, Session], Callable[[], object]]
"""Validates an event instead of recording it, and returns the function that delivers it on commit."""

_MODULES_OF_PLAIN_EMITS = frozenset(
    {"flask_socketio", "socketio.server", "socketio.manager", "socketio.async_server", "socketio.async_manager"}
)


class EmitCall(NamedTuple):
    """The arguments for Socket.IO's own ``emit()``."""

    event: str
    data: Any
    options: dict[str, Any]


def flask_delivery(socketio: Any, call: EmitCall | None) -> Prepare:
    """Return the local delivery for a ``flask_socketio.SocketIO``. If ``socketio`` is None, nothing is sent."""
    if socketio is None:
        return LocalDelivery(lambda stream, entries: None).prepare
    frames = LocalDelivery(lambda stream, entries: forward(socketio.server, entries))
    return frames.prepare if call is None else _frames_or_call(frames, call, socketio, socketio.server)


class AsyncDelivery:
    """Local delivery for a ``socketio.AsyncServer``. Each emitter has its own instance."""

    def __init__(self, server: Any) -> None:
        self._server = server
        self._frames = LocalDelivery(self._forward)
        self._lock = LoopLocal(asyncio.Lock)

    def of(self, session: AsyncSession | Session, call: EmitCall | None) -> Prepare:
        """Return one command's delivery. An ``AsyncSession`` awaits it on commit; a ``Session`` only schedules it."""
        server = self._server
        prepare_start = self._frames.prepare if call is None else _frames_or_call(self._frames, call, server, server)

        def prepare(relay: Relay, event: Event, target: Session) -> Callable[[], object]:
            start = prepare_start(relay, event, target)
            if isinstance(session, AsyncSession):
                return lambda: await_(start())
            loop = asyncio.get_running_loop()
            return lambda: self._schedule(start(), loop)

        return prepare

    async def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        sends = TaskSet()
        forward_async(self._server, entries, sends)
        await asyncio.gather(*sends)

    def _schedule(self, delivery: Awaitable[object], loop: asyncio.AbstractEventLoop) -> None:
        async def in_order() -> None:
            async with self._lock.get():
                await delivery

        if loop.is_closed():
            asyncio.run(in_order())
        else:
            asyncio.run_coroutine_threadsafe(in_order(), loop)


def _frames_or_call(
    frames: LocalDelivery[Any], call: EmitCall, owner: Any, server: Any
) -> Callable[[Relay, Event, Session], Callable[[], Any]]:
    """Return a delivery that forwards the frames, or calls ``owner.emit()`` if the application intercepts emits.

    ``owner.emit`` is looked up now, so a mock only has to be active during the emitter call, not during the commit.
    """
    if not call.options.get("to", call.options.get("room", True)):
        # Socket.IO's own emit() would broadcast.
        return frames.prepare
    emit = owner.emit
    data = _snapshot(call.data)
    options = _snapshot(call.options)
    if isinstance(options.get("skip_sid"), COLLECTIONS):
        # Socket.IO only recognizes a list here, and ignores other collections.
        options = options | {"skip_sid": list(options["skip_sid"])}

    def prepare(relay: Relay, event: Event, session: Session) -> Callable[[], Any]:
        forward_frames = frames.prepare(relay, event, session)

        def deliver() -> Any:
            if all(_is_plain(each) for each in (emit, server.emit, server.manager.emit, *_packet_senders(server))):
                return forward_frames()
            return emit(call.event, data, **options)

        return deliver

    return prepare


def _packet_senders(server: Any) -> list[Any]:
    """Return an ``AsyncServer``'s private send method, which ``emit()`` calls but frame forwarding doesn't.

    Tests often spy on this method, because ``AsyncServer`` has no test client.
    """
    send = getattr(server, "_send_eio_packet", None)
    return [send] if send is not None and server.is_asyncio_based() else []


def _is_plain(emit: Any) -> bool:
    if type(emit) is not MethodType:
        return False
    # Use __globals__ to detect wrappers, because functools.wraps copies __module__.
    module = getattr(emit.__func__, "__globals__", {}).get("__name__")
    return module in _MODULES_OF_PLAIN_EMITS


def _snapshot(value: Any) -> Any:
    """Deep-copy the value if possible. Encoders may accept uncopyable values, such as an object holding a lock."""
    try:
        return copy.deepcopy(value)
    except Exception:
        return value
