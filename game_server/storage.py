"""What the game writes to the database, each time in one transaction with the event that announces it.

This is what the relay is for: either the rows and the event both exist, or neither does. Everything here blocks, so the
server calls it in threads.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec
from sqlalchemy import Connection, Engine, insert, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from game_server.rules.events import Created, MinigameFinished, Recorded, RouletteFinished, deterministic_id
from game_server.streams import RESULTS, room_event
from game_server.tables import CodeRow, MinigameRow, PayerRow, RoomRow, StandingRow
from zzol_relay import InboundEvent, RejectedError, Relay

__all__ = ["OUTBOX_EVENTS", "create_room", "write_results"]

OUTBOX_EVENTS = frozenset({"room.created", "minigame.recorded", "roulette.recorded"})
"""The events that are recorded here. All others belong to no database change, and are published directly."""


def create_room(engine: Engine, relay: Relay, created: Created) -> bool:
    """Save a room and record ``room.created``. Returns False if another room has the join code.

    When this returns and Redis is healthy, the event is already in the stream.
    """
    now = _datetime(created.at)
    expires = now + timedelta(milliseconds=created.rules.lifetime)
    with relay.begin(engine) as connection:
        if not _reserve_code(connection, created, now, expires):
            return False
        room = {"id": created.room, "code": created.code, "host": created.name, "created_at": now}
        connection.execute(insert(RoomRow), room)
        relay.record(connection, room_event("room.created", created.code, created))
    return True


def write_results(relay: Relay) -> None:
    """Let this process write results. Call it before ``relay`` is started.

    Any process may publish a result. One of the processes that called this function writes it. Both may try several
    times, but the result counts once.
    """

    @relay.consumer("results", stream=RESULTS, types=["minigame.finished", "roulette.finished"])
    def write(session: Session, event: InboundEvent) -> None:
        try:
            if event.type == "minigame.finished":
                number = _write_minigame(session, msgspec.convert(event.data, MinigameFinished))
            else:
                number = _write_payer(session, msgspec.convert(event.data, RouletteFinished))
        except msgspec.ValidationError as error:
            # Trying again would not help.
            raise RejectedError(f"this release cannot read the result: {error}") from None
        if number is None:
            return
        room, code = event.data["room"], event.data["code"]
        recorded = room_event(
            event.type.replace("finished", "recorded"),
            code,
            Recorded(room=room, game=number),
            event_id=deterministic_id(room, "recorded", number),
        )
        relay.record(session, recorded)


def _write_minigame(session: Session, result: MinigameFinished) -> int | None:
    """Returns the game's number, or None if the result was written before."""
    if session.get(MinigameRow, (result.room, result.number)) is not None:
        return None
    game = {"room": result.room, "number": result.number}
    session.execute(insert(MinigameRow).values(**game, game=result.game, finished_at=_datetime(result.at)))
    session.execute(insert(StandingRow), [game | msgspec.structs.asdict(standing) for standing in result.standings])
    return result.number


def _write_payer(session: Session, result: RouletteFinished) -> int | None:
    """Returns 0, the number of the roulette, or None if the payer was written before."""
    if session.get(PayerRow, result.room) is not None:
        return None
    session.execute(
        insert(PayerRow).values(
            room=result.room,
            player=result.payer,
            name=result.name,
            probabilities=result.probabilities,
            drawn_at=_datetime(result.at),
        )
    )
    return 0


def _reserve_code(connection: Connection, created: Created, now: datetime, expires: datetime) -> bool:
    # INSERT first: an UPDATE that finds no row locks the gap, and two such transactions would deadlock.
    # If the code is taken, MySQL and SQLite undo only this statement, so it needs no savepoint.
    with suppress(IntegrityError):
        connection.execute(insert(CodeRow), {"code": created.code, "room": created.room, "expires_at": expires})
        return True
    expired = update(CodeRow).where(CodeRow.code == created.code, CodeRow.expires_at <= now)
    return connection.execute(expired.values(room=created.room, expires_at=expires)).rowcount == 1


def _datetime(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC).replace(tzinfo=None)
