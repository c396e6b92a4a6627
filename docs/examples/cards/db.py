"""The relay, its events, and the game's two tables in the database."""

import os
from typing import Any

from messages import Table, TimeUp
from sqlalchemy import JSON, String
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from zzol_relay import Relay, Stream

engine = create_async_engine(
    os.environ["ZZOL_DATABASE_URL"],
    pool_pre_ping=True,
    connect_args={"read_timeout": 60, "init_command": "SET wait_timeout = 60, lock_wait_timeout = 50"},
)
sessions = async_sessionmaker(engine)
relay = Relay(engine, [Stream(name="table"), Stream(name="timer", groups=True)])
relay.declare("table", changed=Table)
relay.declare("timer", time_up=TimeUp)


class Base(DeclarativeBase):
    pass


class Game(Base):
    __tablename__ = "game"
    id: Mapped[str] = mapped_column(String(16), primary_key=True)
    table: Mapped[dict[str, Any]] = mapped_column(JSON)


class Lobby(Base):
    """A single row that holds the ID of the game waiting for a second player."""

    __tablename__ = "lobby"
    id: Mapped[int] = mapped_column(primary_key=True)
    waiting: Mapped[str | None] = mapped_column(String(16))
