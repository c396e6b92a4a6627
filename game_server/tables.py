"""The game's tables, the engine to reach them, and their migrations (``migrations/game``)."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

from alembic import command
from alembic.config import Config
from sqlalchemy import JSON, DateTime, Engine, ForeignKey, Integer, SmallInteger, String, make_url, text
from sqlalchemy import create_engine as sqlalchemy_engine
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

__all__ = ["Base", "CodeRow", "MinigameRow", "PayerRow", "RoomRow", "StandingRow", "create_engine", "migrate_game"]

_MIGRATIONS = Path(__file__).resolve().parents[1] / "migrations" / "game"
_LOCK = "zzol_game_migrate"
_LOCK_TIMEOUT = 60
_MAX_NAME = 200
_SET_TIMEOUTS = "SET wait_timeout = 60, lock_wait_timeout = 8"
"""Makes the database release a frozen process's locks, and stop waiting for a table before ``read_timeout`` expires."""


class Base(DeclarativeBase):
    """The game's tables. A test compares them with the migrations."""

    __table_args__ = (
        {
            "mysql_engine": "InnoDB",
            "mysql_charset": "utf8mb4",
            "mariadb_engine": "InnoDB",
            "mariadb_charset": "utf8mb4",
        },
    )


def _ascii(length: int) -> Any:
    return String(length).with_variant(
        mysql.VARCHAR(length, charset="ascii", collation="ascii_bin"), "mysql", "mariadb"
    )


def _datetime() -> Any:
    return DateTime().with_variant(mysql.DATETIME(fsp=3), "mysql", "mariadb")


def _room_id() -> Any:
    return mapped_column(_ascii(36), ForeignKey("game_room.id", ondelete="CASCADE"), primary_key=True)


class RoomRow(Base):
    """A room's creation details. The gameplay itself is stored only in Redis."""

    __tablename__ = "game_room"

    id: Mapped[str] = mapped_column(_ascii(36), primary_key=True)
    code: Mapped[str] = mapped_column(_ascii(4))
    host: Mapped[str] = mapped_column(String(_MAX_NAME))
    created_at: Mapped[datetime] = mapped_column(_datetime())


class CodeRow(Base):
    """Reserves a join code for a room until ``expires_at``, after which the code can be reused."""

    __tablename__ = "game_code"

    code: Mapped[str] = mapped_column(_ascii(4), primary_key=True)
    room: Mapped[str] = mapped_column(_ascii(36))
    expires_at: Mapped[datetime] = mapped_column(_datetime())


class MinigameRow(Base):
    """A finished minigame. ``number`` starts at 1 in each room."""

    __tablename__ = "game_minigame"

    room: Mapped[str] = _room_id()
    number: Mapped[int] = mapped_column(SmallInteger, primary_key=True)
    game: Mapped[str] = mapped_column(_ascii(32))
    finished_at: Mapped[datetime] = mapped_column(_datetime())


class StandingRow(Base):
    """One player's minigame result. The new ``probability`` of paying and its ``change`` are in units of 0.01%.

    In a race, ``score`` is the time in microseconds, or -1 for a player who didn't finish.
    """

    __tablename__ = "game_standing"

    room: Mapped[str] = _room_id()
    number: Mapped[int] = mapped_column(SmallInteger, primary_key=True)
    player: Mapped[str] = mapped_column(_ascii(40), primary_key=True)
    name: Mapped[str] = mapped_column(String(_MAX_NAME))
    score: Mapped[int] = mapped_column(Integer)
    place: Mapped[int] = mapped_column(SmallInteger)
    probability: Mapped[int] = mapped_column(SmallInteger)
    change: Mapped[int] = mapped_column("probability_change", SmallInteger)


class PayerRow(Base):
    """The player who pays, and everyone's final ``probabilities`` of paying in units of 0.01%."""

    __tablename__ = "game_payer"

    room: Mapped[str] = _room_id()
    player: Mapped[str] = mapped_column(_ascii(40))
    name: Mapped[str] = mapped_column(String(_MAX_NAME))
    probabilities: Mapped[dict[str, int]] = mapped_column(JSON)
    drawn_at: Mapped[datetime] = mapped_column(_datetime())


def create_engine(url: str) -> Engine:
    """Create the game's engine. Its timeouts are short because a player is waiting for the response."""
    if url.startswith("sqlite"):
        return sqlalchemy_engine(url, connect_args={"timeout": 15})
    init_command = make_url(url).query.get("init_command", _SET_TIMEOUTS)
    return sqlalchemy_engine(
        url,
        isolation_level="READ COMMITTED",
        pool_size=8,
        max_overflow=8,
        pool_timeout=3,
        pool_pre_ping=True,
        pool_recycle=1800,
        connect_args={"connect_timeout": 3, "read_timeout": 10, "write_timeout": 10, "init_command": init_command},
    )


def migrate_game(engine: Engine) -> None:
    """Bring the game's tables up to date. Several processes may call this at once: one migrates, the others wait.

    Raises ``TimeoutError`` if another process has been migrating for over a minute.
    """
    config = Config()
    config.set_main_option("script_location", str(_MIGRATIONS))
    config.set_main_option("path_separator", "os")
    with engine.connect() as connection:
        config.attributes["connection"] = connection
        has_locks = engine.dialect.name in ("mysql", "mariadb")
        lock = {"name": _LOCK, "timeout": _LOCK_TIMEOUT}
        if has_locks and not connection.scalar(text("SELECT GET_LOCK(:name, :timeout)"), lock):
            raise TimeoutError("another process has been migrating the game's tables for over a minute")
        try:
            command.upgrade(config, "head")
            connection.commit()
        finally:
            if has_locks:
                connection.execute(text("SELECT RELEASE_LOCK(:name)"), {"name": _LOCK})
