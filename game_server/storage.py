"""The game's database writes. Each shares a transaction with the event that announces it.

The rows and the event are therefore committed together or not at all. These writes block, so the server runs them in
threads.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from sqlalchemy import Connection, Engine, bindparam, insert, select, update
from sqlalchemy.exc import IntegrityError, InterfaceError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.orm import Session

from game_server.rules.events import Created, MinigameFinished, Recorded, RouletteFinished, deterministic_id
from game_server.streams import RESULTS, room_event
from game_server.tables import CodeRow, MinigameRow, PayerRow, RoomRow, StandingRow
from zzol_relay import InboundEvent, Relay

__all__ = ["DATABASE_OUTAGES", "OUTBOX_EVENTS", "create_room", "saved_results", "write_results"]

DATABASE_OUTAGES = (OperationalError, InterfaceError, PoolTimeoutError)

OUTBOX_EVENTS = frozenset({"room.created", "minigame.recorded", "roulette.recorded"})
"""The event types recorded here. All others involve no database change, so they are published directly."""

_MAX_SCORE = 2**31 - 1
"""The limit of the score's column, which a finish time over 35 minutes exceeds. The saved place is still exact."""

_FIND_MINIGAME = select(MinigameRow.room).filter_by(room=bindparam("room"), number=bindparam("number"))
_FIND_PAYER = select(PayerRow.player).filter_by(room=bindparam("room"))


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
    """Register the consumer that saves results. Call this before starting ``relay``.

    Any process may publish a result, and one of the consuming processes saves it. Both steps may be retried, but the
    result is saved only once.
    """

    @relay.consumer("results", on_replay="apply", stream=RESULTS, types=["minigame.finished", "roulette.finished"])
    def write(session: Session, event: InboundEvent) -> None:
        try:
            if event.type == "minigame.finished":
                saved = _write_minigame(session.connection(), msgspec.convert(event.data, MinigameFinished))
            else:
                saved = _write_payer(session.connection(), msgspec.convert(event.data, RouletteFinished))
        except msgspec.ValidationError as error:
            # Raise an ordinary error so that the result becomes a dead letter, which can be replayed after an upgrade.
            # RejectedError would drop the result for good.
            raise ValueError(f"this release cannot read the result: {error}") from None
        if saved is None:
            return
        is_conflict = saved.payer != event.data.get("payer")
        event_id = None if is_conflict else deterministic_id(saved.room, "recorded", saved.game)
        type_ = event.type.replace("finished", "recorded")
        relay.record(session, room_event(type_, event.data["code"], saved, event_id=event_id))


def saved_results(engine: Engine, rooms: Collection[str]) -> dict[str, list[Recorded]]:
    """Return a confirmation for each saved result of these rooms, by room ID."""
    minigames = select(MinigameRow.room, MinigameRow.number).where(MinigameRow.room.in_(rooms))
    payers = select(PayerRow.room, PayerRow.player).where(PayerRow.room.in_(rooms))
    saved: dict[str, list[Recorded]] = {room: [] for room in rooms}
    with engine.connect() as connection:
        for room, number in connection.execute(minigames):
            saved[room].append(Recorded(room=room, game=number))
        for room, payer in connection.execute(payers):
            saved[room].append(Recorded(room=room, game=0, payer=payer))
    return saved


def _write_minigame(connection: Connection, result: MinigameFinished) -> Recorded | None:
    """Save a result and return its confirmation, or None if the result was already saved."""
    game = {"room": result.room, "number": result.number}
    if connection.scalar(_FIND_MINIGAME, game):
        return None
    connection.execute(insert(MinigameRow), game | {"game": result.game, "finished_at": _datetime(result.at)})
    standings: list[dict[str, Any]] = [game | msgspec.structs.asdict(each) for each in result.standings]
    for standing in standings:
        standing["score"] = max(-_MAX_SCORE, min(standing["score"], _MAX_SCORE))
        standing["probability_change"] = standing.pop("change")
    connection.execute(insert(StandingRow), standings)
    return Recorded(room=result.room, game=result.number)


def _write_payer(connection: Connection, result: RouletteFinished) -> Recorded | None:
    """Save the payer and return the confirmation, or None if this payer was already saved."""
    if saved := connection.scalar(_FIND_PAYER, {"room": result.room}):
        # A room that Redis has set back may spin its wheel again. Naming the first payer closes that room.
        return None if saved == result.payer else Recorded(room=result.room, game=0, payer=saved)
    payer = {
        "room": result.room,
        "player": result.payer,
        "name": result.name,
        "probabilities": result.probabilities,
        "drawn_at": _datetime(result.at),
    }
    connection.execute(insert(PayerRow), payer)
    return Recorded(room=result.room, game=0, payer=result.payer)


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
