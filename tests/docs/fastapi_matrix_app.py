"""The application of test_fastapi_dependencies.py. Environment variables choose its cell of the matrix.

- ``COMMIT``: ``route``; ``guide`` for the guide's dependencies; or ``function`` or ``request`` for a dependency that
  commits with that scope, and has no limit.
- ``CALL``: ``record``, ``record_now``, or ``no_relay`` for the control.
- ``WRITE``: ``flush`` takes a connection in the route, ``lock`` also locks the room's row, and ``add`` does neither.
- ``TASK``: with ``task``, a background task saves a second move in the same room.
- ``PLAYERS``: requests wait until this many have arrived, so that they are concurrent on a slow machine too.
"""

import asyncio
import os
import sys
from contextlib import asynccontextmanager, nullcontext
from typing import Annotated

from dependencies import AsyncSessionDep, SessionDep, async_sessions, engine, sessions
from fastapi import BackgroundTasks, Depends, FastAPI
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from zzol_relay import Relay, Stream

COMMIT = os.environ["COMMIT"]
CALL = os.environ["CALL"]
WRITE = os.environ["WRITE"]
HAS_TASK = os.environ["TASK"] == "task"
ROOM = "ABCD"
CHANNEL = f"room:{ROOM}"
LOCK_ROOM = text("SELECT code FROM room FOR UPDATE")

relay = None if CALL == "no_relay" else Relay(engine, [Stream(name="room", shards=4)])
arrivals = asyncio.Barrier(int(os.environ["PLAYERS"]))


class Base(DeclarativeBase):
    pass


class Move(Base):
    __tablename__ = "move"
    id: Mapped[int] = mapped_column(primary_key=True)
    room: Mapped[str]
    square: Mapped[int]


@asynccontextmanager
async def lifespan(app):
    async with relay or nullcontext():
        yield


async def wait_for_all_players():
    if await arrivals.wait() == 0:
        print("all players have arrived", file=sys.stderr, flush=True)


def get_session():
    with sessions() if COMMIT == "route" else sessions.begin() as session:
        yield session


async def get_async_session():
    async with async_sessions() if COMMIT == "route" else async_sessions.begin() as session:
        yield session


if COMMIT != "guide":
    SCOPE = "function" if COMMIT == "function" else None
    SessionDep = Annotated[Session, Depends(get_session, scope=SCOPE)]
    AsyncSessionDep = Annotated[AsyncSession, Depends(get_async_session, scope=SCOPE)]

app = FastAPI(lifespan=lifespan, dependencies=[Depends(wait_for_all_players)])


def save(session, square, *types):
    session.add(Move(room=ROOM, square=square))
    if WRITE == "lock":
        session.execute(LOCK_ROOM)
    if WRITE != "add":
        session.flush()
    for type_ in types:
        if CALL == "record":
            relay.record(session, CHANNEL, type_, {"square": square})
        elif CALL == "record_now":
            relay.record_now(session, CHANNEL, type_, {"square": square})


async def asave(session, square, *types):
    session.add(Move(room=ROOM, square=square))
    if WRITE == "lock":
        await session.execute(LOCK_ROOM)
    if WRITE != "add":
        await session.flush()
    for type_ in types:
        if CALL == "record":
            await relay.arecord(session, CHANNEL, type_, {"square": square})
        elif CALL == "record_now":
            await relay.arecord_now(session, CHANNEL, type_, {"square": square})


def reply(square):
    with sessions.begin() as session:
        save(session, square, "replied")


async def areply(square):
    async with async_sessions.begin() as session:
        await asave(session, square, "replied")


@app.post("/def/{square}")
def move(square: int, session: SessionDep, tasks: BackgroundTasks):
    save(session, square, "moved", "scored")
    if COMMIT == "route":
        session.commit()
    if HAS_TASK:
        tasks.add_task(reply, square)
    return {"square": square}


@app.post("/typed_def/{square}")
def move_with_return_type(square: int, session: SessionDep, tasks: BackgroundTasks) -> dict[str, int]:
    return move(square, session, tasks)


@app.post("/session_on_loop/{square}")
async def move_with_session_on_loop(square: int, session: SessionDep, tasks: BackgroundTasks) -> dict[str, int]:
    return move(square, session, tasks)


@app.post("/async/{square}")
async def move_with_async_session(square: int, session: AsyncSessionDep, tasks: BackgroundTasks) -> dict[str, int]:
    await asave(session, square, "moved", "scored")
    if COMMIT == "route":
        await session.commit()
    if HAS_TASK:
        tasks.add_task(areply, square)
    return {"square": square}
