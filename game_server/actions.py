"""What the server does when a client calls it.

Almost every call becomes one event, which is published without touching the database. The client gets its answer when
this event has come back through the stream, because only the order there says whose click was first. Only ``create``
writes rows.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
from sqlalchemy import Engine, exc

from game_server import messages
from game_server.messages import refusal
from game_server.rules import events
from game_server.rules.effects import Refused
from game_server.rules.games.base import Move
from game_server.rules.games.registry import GAMES
from game_server.rules.join_codes import parse_code, random_code
from game_server.rules.names import clean_name
from game_server.rules.phases import takes_no_moves
from game_server.rules.settings import Rules
from game_server.rules.state import KEPT, Room
from game_server.storage import create_room
from game_server.streams import ROOM, channel_of, room_event
from game_server.upgrade.rooms import OldRooms
from zzol_relay import BrokerError, PublishUncertainError, Relay
from zzol_relay.hub import Client, Member, Tokens
from zzol_relay.projections import Projection

__all__ = ["Actions"]

_log = logging.getLogger("game_server")

_FREQUENT_MOVES = {move for game in GAMES.values() for move in game.unannounced}
_CODE_ATTEMPTS = 8
_MAX_CREATIONS = 200
"""Rooms that may wait for the database at a time. Further ones are refused."""


class Actions:
    """Answers the calls of clients. ``GameServer`` explains the arguments."""

    def __init__(
        self, relay: Relay, engine: Engine, rooms: Projection[Room], tokens: Tokens, rules: Rules, routed: bool
    ) -> None:
        self.old_rooms = OldRooms(relay, rooms, tokens)
        self._relay = relay
        self._engine = engine
        self._rooms = rooms
        self._tokens = tokens
        self._rules = rules
        self._routed = routed
        self._numbers = itertools.count(1)
        # Emptied fifty times a second. The hub limits how much a client can send meanwhile.
        self._moves: list[tuple[Member, str, Move]] = []
        self._moves_due = asyncio.Event()
        # Threads of their own: if the database hangs, asyncio still needs its threads to look up Redis.
        self._threads = ThreadPoolExecutor(8, thread_name_prefix="game-create")
        self._creations = asyncio.Semaphore(_MAX_CREATIONS)

    def close(self) -> None:
        """Release the threads."""
        self._threads.shutdown(wait=False)

    async def call(self, client: Client, method: str, data: Any) -> msgspec.Struct:
        """The hub's ``rpc``."""
        request = messages.decode(method, data)
        member = next(iter(client.members.values()), None)
        try:
            match request:
                case messages.Time():
                    now = self._rooms.now(member.key if member else "")
                    return messages.Clock(now=now, stalled=not self._rooms.available)
                case messages.Locate():
                    return messages.Location(shard=self._shard(parse_code(request.code) or ""))
                case messages.Create() | messages.Join() if member is not None:
                    raise refusal("already_joined")
                case messages.Create():
                    return await self._create(_name(request.name))
                case messages.Join():
                    return await self._join(parse_code(request.code), _name(request.name))
                case messages.Renew():
                    room, player = await self.old_rooms.seat_of(request.token)
                    return self._seat(room.code, player, room.expires)
            if member is None:
                raise refusal("not_joined")
            if method in _FREQUENT_MOVES:
                # It shares the round trip of the moves that want no answer, and does not overtake them.
                await self._moves_due.wait()
            return messages.Done(id=await self._publish(member.key, *self._event(member, method, request)))
        except PublishUncertainError as error:
            raise refusal("uncertain") from error
        except BrokerError as error:
            raise refusal("unavailable") from error

    def send(self, client: Client, data: Any) -> None:
        """The hub's ``send``: a move that wants no answer. Most events are taps, and this way costs far less."""
        method = str(data.get("op")) if isinstance(data, dict) else ""
        move = messages.decode(method, data)
        if not isinstance(move, Move):
            raise refusal("invalid", "only moves can be sent without an answer")
        for member in client.members.values():
            # Each refusal in the stream pushes an event out of what the projection remembers for recovery.
            room = self._rooms.get(member.key)
            if room is None or not takes_no_moves(room, move.phase):
                self._moves.append((member, method, move))

    async def publish_moves(self) -> None:
        """Publish what ``send`` has collected, in one round trip. If Redis is away, these moves are dropped."""
        self._moves_due.set()
        self._moves_due.clear()
        moves, self._moves = self._moves, []
        for member, method, move in moves:
            type_, event = self._event(member, method, move)
            self._relay.publish_soon(room_event(type_, member.key, event))

    async def _create(self, name: str) -> messages.Seat:
        """This works while Redis is away. The event then waits in the outbox, and the room opens later."""
        seed, player = secrets.token_bytes(16), str(uuid.uuid4())
        for attempt in range(_CODE_ATTEMPTS):
            created = events.Created(
                room=str(uuid.uuid4()),
                at=self._rooms.now(),
                code=random_code(seed, attempt),
                secret=secrets.token_bytes(32),
                player=player,
                name=name,
                source=player,
                rules=self._rules,
            )
            if await self._save(created):
                return self._seat(created.code, player, created.at + self._rules.lifetime)
        raise refusal("code_taken")

    async def _save(self, created: events.Created) -> bool:
        if self._creations.locked():
            raise refusal("database")
        try:
            async with self._creations:
                return await asyncio.wrap_future(self._threads.submit(create_room, self._engine, self._relay, created))
        except (exc.OperationalError, exc.InterfaceError, exc.TimeoutError) as error:
            _log.warning("could not save a room, because the database is away: %s", type(error).__name__)
            raise refusal("database") from error

    async def _join(self, code: str | None, name: str) -> messages.Seat:
        if code and self._rooms.available:
            # On a busy server, loading the shard may take longer than the moment below.
            await self._rooms.load(code)
        # Wait a moment: another process may have created the room just now.
        room = await self._rooms.load(code, until=bool, timeout=1.0) if code else None
        if room is None:
            raise refusal("no_room" if self._rooms.available else "unavailable")
        player = str(uuid.uuid4())
        await self._publish(
            room.code, "player.joined", events.Joined(player=player, source=player, number=0, name=name)
        )
        return self._seat(room.code, player, room.expires)

    def _seat(self, code: str, player: str, expires: int) -> messages.Seat:
        lifetime = (expires + KEPT - self._rooms.now(code)) / 1000
        token = self._tokens.issue(player, channel=channel_of(code), lifetime=lifetime)
        waiting = not self._rooms.available or self._relay.circuit != "closed"
        return messages.Seat(code=code, player=player, token=token, waiting=waiting, shard=self._shard(code))

    def _shard(self, code: str) -> int | None:
        return zlib.crc32(channel_of(code).encode()) % self._relay.streams[ROOM].shards if self._routed else None

    def _event(self, member: Member, method: str, request: msgspec.Struct) -> tuple[str, msgspec.Struct]:
        """The type and data of the event that a call stands for."""
        by: dict[str, Any] = {"player": member.user, "source": member.client.id, "number": next(self._numbers)}
        if isinstance(request, Move):
            move = msgspec.Raw(msgspec.json.encode(request))
            return f"game.{method}", events.GameInput(**by, phase=request.phase, move=move)
        type_, data = messages.EVENTS[type(request)]
        return type_, data(**by, **msgspec.structs.asdict(request))

    async def _publish(self, code: str, type_: str, data: msgspec.Struct) -> str:
        """Returns the id of the entry, or raises why the rules have refused it."""
        change = await self._rooms.publish(room_event(type_, code, data))
        if change.state is None:
            raise refusal("no_room")
        for effect in change.outcome:
            if isinstance(effect, Refused):
                raise refusal(effect.why.value)
        return change.id


def _name(typed: str) -> str:
    name = clean_name(typed)
    if name is None:
        raise refusal("name_invalid")
    return name
