"""The baseline for ``bench cards``: the manual's card game with a hand-written outbox, run under uvicorn.

It uses the same web framework, engine and rules as the example. Each move inserts an outbox row and is published
through Redis pub/sub after the commit. Turn deadlines are stored in the game's row. The server polls for overdue turns
and unsent rows, but doesn't act on them or handle failures, and clients can't recover missed events.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import jwt
import orjson
from fastapi import FastAPI, WebSocket
from pydantic import BaseModel
from redis.asyncio import Redis
from redis.asyncio.client import PubSub
from sqlalchemy import JSON, String, bindparam, insert, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

_KEY = os.environ["GAME_KEY"]
_TURN = timedelta(seconds=int(os.environ["GAME_TURN_SECONDS"]))
_POLL_INTERVAL_SECONDS = 0.5
_CREATE_OUTBOX = text(
    "CREATE TABLE IF NOT EXISTS baseline_outbox (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) UNIQUE,"
    " game VARCHAR(16), payload TEXT, sent BOOL DEFAULT 0, created_at DATETIME DEFAULT NOW(), KEY (sent, created_at))"
)
_INSERT = text("INSERT INTO baseline_outbox (event_id, game, payload) VALUES (:event_id, :game, :payload)")
_MARK = text("UPDATE baseline_outbox SET sent = 1 WHERE id IN :ids").bindparams(bindparam("ids", expanding=True))
_LATE_TURNS = text("SELECT id FROM baseline_game WHERE deadline < UTC_TIMESTAMP() LIMIT 100")
_UNSENT = text(
    "SELECT id FROM baseline_outbox WHERE sent = 0 AND created_at < NOW() - INTERVAL 2 SECOND"
    " LIMIT 100 FOR UPDATE SKIP LOCKED"
)

_engine = create_async_engine(
    os.environ["ZZOL_DATABASE_URL"],
    pool_pre_ping=True,
    connect_args={"read_timeout": 60, "init_command": "SET wait_timeout = 60, lock_wait_timeout = 50"},
)
_sessions = async_sessionmaker(_engine)
_redis = Redis.from_url(os.environ["ZZOL_REDIS_URL"])
_sockets_by_game: dict[str, dict[str, WebSocket]] = defaultdict(dict)
_unmarked: list[int] = []


class _Move(BaseModel):
    player: str
    card: int
    late: bool = False


class _Table(BaseModel):
    tricks: dict[str, int]
    moves: list[_Move]
    to_play: str | None
    hands: dict[str, list[int]]

    def deal(self, guest: str) -> None:
        (host,) = self.tricks
        cards = random.SystemRandom().sample(range(1, 100), 6)
        self.tricks[guest] = 0
        self.hands = {host: sorted(cards[:3]), guest: sorted(cards[3:])}
        self.to_play = host

    def put_down(self, move: _Move) -> None:
        if move.player != self.to_play:
            raise ValueError(f"it is not the turn of {move.player}")
        self.hands[move.player].remove(move.card)
        self.moves.append(move)
        if len(self.moves) % 2 == 1:
            (self.to_play,) = self.hands.keys() - {move.player}
            return
        winner = max(self.moves[-2:], key=lambda played: played.card).player
        self.tricks[winner] += 1
        self.to_play = winner if self.hands[winner] else None


class _Base(DeclarativeBase):
    pass


class _Game(_Base):
    __tablename__ = "baseline_game"
    id: Mapped[str] = mapped_column(String(16), primary_key=True)
    table: Mapped[dict[str, Any]] = mapped_column(JSON)
    deadline: Mapped[datetime | None] = mapped_column(index=True)


class _Lobby(_Base):
    __tablename__ = "baseline_lobby"
    id: Mapped[int] = mapped_column(primary_key=True)
    waiting: Mapped[str | None] = mapped_column(String(16))


@asynccontextmanager
async def _lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with _engine.begin() as connection:
        await connection.run_sync(_Base.metadata.create_all)
        await connection.execute(_CREATE_OUTBOX)
        await connection.execute(insert(_Lobby).values(id=1).prefix_with("IGNORE"))
    async with _redis.pubsub(ignore_subscribe_messages=True) as subscription, asyncio.TaskGroup() as group:
        await subscription.subscribe("table")
        tasks = [group.create_task(_broadcast(subscription)), group.create_task(_poll())]
        yield
        for task in tasks:
            task.cancel()
    await _engine.dispose()


app = FastAPI(lifespan=_lifespan)


@app.post("/lobby/{user}")
async def _find_game(user: str) -> str:
    async with _sessions() as session:
        lobby = await session.get_one(_Lobby, 1, with_for_update=True)
        game_id = lobby.waiting
        if game_id is None:
            game_id = lobby.waiting = secrets.token_hex(8)
            table = _Table(tricks={user: 0}, moves=[], to_play=None, hands={})
            session.add(_Game(id=game_id, table=table.model_dump()))
            await session.commit()
        else:
            game, table = await _lock(session, game_id)
            lobby.waiting = None
            table.deal(user)
            await _commit_and_publish(session, game, table)
    return game_id


@app.post("/games/{game_id}/tokens/{user}")
async def _issue_token(game_id: str, user: str) -> str:
    return jwt.encode({"sub": user, "game": game_id}, _KEY)


@app.websocket("/ws")
async def _serve(socket: WebSocket) -> None:
    await socket.accept()
    command = orjson.loads(await socket.receive_text())
    claims = jwt.decode(command["connect"]["token"], _KEY, ["HS256"])
    user = claims["sub"]
    game_id = claims["game"]
    await _send(socket, {"id": command["id"]})
    async for frame in socket.iter_text():
        command = orjson.loads(frame)
        reply = {"id": command["id"]}
        if "subscribe" in command:
            _sockets_by_game[game_id][user] = socket
            reply["subscribe"] = {"data": _seen_by(user, await _snapshot(game_id))}
        else:
            await _play(game_id, _Move(player=user, card=command["publish"]["data"]["card"]))
        await _send(socket, reply)
    _sockets_by_game[game_id].pop(user, None)


async def _snapshot(game_id: str) -> dict[str, Any]:
    async with _sessions() as session:
        game = await session.get_one(_Game, game_id)
        return _Table.model_validate(game.table).model_dump()


async def _play(game_id: str, move: _Move) -> None:
    async with _sessions() as session:
        game, table = await _lock(session, game_id)
        table.put_down(move)
        await _commit_and_publish(session, game, table)


async def _lock(session: AsyncSession, game_id: str) -> tuple[_Game, _Table]:
    game = await session.get_one(_Game, game_id, with_for_update=True)
    return game, _Table.model_validate(game.table)


async def _commit_and_publish(session: AsyncSession, game: _Game, table: _Table) -> None:
    game.table = table.model_dump()
    game.deadline = datetime.now(UTC) + _TURN if table.to_play else None
    payload = orjson.dumps([game.id, game.table])
    inserted: Any = await session.execute(
        _INSERT, {"event_id": uuid.uuid4().bytes, "game": game.id, "payload": payload}
    )
    await session.commit()
    await _redis.publish("table", payload)
    _unmarked.append(inserted.lastrowid)


async def _broadcast(subscription: PubSub) -> None:
    async for message in subscription.listen():
        game_id, table = orjson.loads(message["data"])
        for user, socket in list(_sockets_by_game[game_id].items()):
            await _send(socket, {"push": {"pub": {"data": _seen_by(user, table)}}})


async def _poll() -> None:
    while True:
        await asyncio.sleep(_POLL_INTERVAL_SECONDS)
        sent = _unmarked.copy()
        _unmarked.clear()
        async with _engine.begin() as connection:
            if sent:
                await connection.execute(_MARK, {"ids": sent})
            await connection.execute(_LATE_TURNS)
            await connection.execute(_UNSENT)


def _seen_by(user: str, table: dict[str, Any]) -> dict[str, Any]:
    return {**table, "hands": {owner: hand for owner, hand in table["hands"].items() if owner == user}}


async def _send(socket: WebSocket, message: dict[str, Any]) -> None:
    await socket.send_text(orjson.dumps(message).decode())
