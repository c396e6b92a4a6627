"""The Flask-SocketIO application for ``bench adapters``, in threading mode."""

from __future__ import annotations

import json
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from typing import Any

from asgiref.sync import sync_to_async
from flask import Flask
from flask_socketio import SocketIO, join_room  # type: ignore[import-untyped]
from flask_sqlalchemy import SQLAlchemy
from socketio import RedisManager
from sqlalchemy import text

from loadtest.bench.adapters_setup import Message, Send, Setup
from loadtest.bench.probes import wait_until
from zzol_relay import Stream
from zzol_relay.flask import Emitter, FlaskRelay

__all__ = ["application"]

_STREAM = "socketio"
_UPDATE = text("UPDATE bench_game SET moves = moves + 1 WHERE id = :id")
_PATH = "/socket.io/?EIO=4&transport=polling"
_PING_INTERVAL_SECONDS = 86_400
"""Effectively disables pings, because the simulated client doesn't answer them."""
_CONNECT_FRAME = "40"
_EVENT_PREFIX = "2"

_Commit = Callable[[int, Message], None]


@asynccontextmanager
async def application(setup: Setup, game: int, on_message: Callable[[int, Message], None]) -> AsyncIterator[Send]:
    """Open one socket in the room of ``game`` and yield a send function. A thread reads its Engine.IO queue."""
    stack = ExitStack()
    try:
        commit = await sync_to_async(_start)(stack, setup, game, on_message)
        yield sync_to_async(commit)
    finally:
        await sync_to_async(stack.close)()


def _start(stack: ExitStack, setup: Setup, game: int, on_message: Callable[[int, Message], None]) -> _Commit:
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=setup.database_url, ZZOL_REDIS_URL=setup.redis_url)
    db = SQLAlchemy(app)
    with app.app_context():
        stack.callback(db.engine.dispose)
    queue = None
    if setup.backend == "queue":
        queue = RedisManager(setup.redis_url, channel=setup.prefix, redis_options={"socket_timeout": None})
    socketio = SocketIO(app, async_mode="threading", client_manager=queue, ping_interval=_PING_INTERVAL_SECONDS)
    socketio.on_event("connect", lambda auth: join_room(f"game-{game}"))
    emitter = None if queue else _start_emitter(stack, app, db)
    _connect(stack, app, socketio.server, on_message)
    if queue:
        wait_until("all processes read the message queue", lambda: _subscribers(queue) == setup.processes, 0.01)

    def commit(to: int, message: Message) -> None:
        with app.app_context():
            db.session.execute(_UPDATE, {"id": to})
            if emitter is None:
                db.session.commit()
                socketio.emit("moved", message, to=f"game-{to}")
            else:
                emitter.emit("moved", message, to=f"game-{to}", key=to if setup.backend == "keyed" else None)
                db.session.commit()

    return commit


def _start_emitter(stack: ExitStack, app: Flask, db: SQLAlchemy) -> Emitter:
    relay = FlaskRelay(db, [Stream(name=_STREAM)])
    emitter = Emitter(relay, _STREAM)
    relay.init_app(app)
    relay.start()
    stack.callback(relay.current.stop)
    return emitter


def _subscribers(queue: Any) -> int:
    if queue.redis is None:
        return 0
    ((_, count),) = queue.redis.pubsub_numsub(queue.channel)
    return int(count)


def _connect(stack: ExitStack, app: Flask, server: Any, on_message: Callable[[int, Message], None]) -> None:
    client = app.test_client()
    client.get(_PATH)
    (socket,) = server.eio.sockets.values()
    client.post(f"{_PATH}&sid={socket.sid}", data=_CONNECT_FRAME)

    def read() -> None:
        while packet := socket.queue.get():
            if packet.data.startswith(_EVENT_PREFIX):
                _, message = json.loads(packet.data.removeprefix(_EVENT_PREFIX))
                on_message(0, message)

    threading.Thread(target=read, daemon=True).start()
    stack.callback(socket.queue.put, None)
