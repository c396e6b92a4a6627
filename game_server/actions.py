"""Handle calls from clients.

Almost every call becomes one direct event. The server responds only after reading that event back from the stream,
because the stream's order decides whose click came first. Only ``create`` writes to the database.
"""

from __future__ import annotations

import asyncio
import hmac
import itertools
import logging
import secrets
import uuid
import zlib
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
from sqlalchemy import Engine

from game_server import messages
from game_server.messages import refusal
from game_server.rooms import is_waiting
from game_server.rules import events
from game_server.rules.effects import Refused
from game_server.rules.games.base import Move
from game_server.rules.games.registry import GAMES
from game_server.rules.join_codes import parse_code, random_code
from game_server.rules.names import clean_name
from game_server.rules.outages import is_overdue
from game_server.rules.phases import definite_refusal
from game_server.rules.settings import EDITION, Rules
from game_server.rules.state import VISIBLE_AFTER_EXPIRY_MS, Room
from game_server.storage import DATABASE_OUTAGES, create_room
from game_server.streams import ROOM, channel_of, room_event
from game_server.upgrade.rooms import OldRooms
from zzol_relay import BrokerError, PublishUncertainError, Relay
from zzol_relay.hub import Client, Member, RefusedError, Tokens
from zzol_relay.projections import Projection

__all__ = ["Actions"]

_log = logging.getLogger("game_server")

_FREQUENT_MOVES = {move for game in GAMES.values() for move in game.unannounced}
_CODE_ATTEMPTS = 8
_MAX_CREATIONS = 200
"""Maximum number of ``create`` calls waiting for the database. Further calls are refused."""


class Actions:
    """Handles calls from clients. See ``GameServer`` for the arguments."""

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
        # Flushed 50 times per second. The hub's rate limits bound how much a client can add between flushes.
        self._moves: list[tuple[Member, str, Move]] = []
        self._moves_due = asyncio.Event()
        # Use a separate pool, so that a hung database can't block the threads that resolve Redis's host name.
        self._threads = ThreadPoolExecutor(8, thread_name_prefix="game-create")
        self._creations = asyncio.Semaphore(_MAX_CREATIONS)

    def close(self) -> None:
        """Release the threads."""
        self._threads.shutdown(wait=False)

    async def call(self, client: Client, method: str, data: Any) -> msgspec.Struct:
        """Handle an RPC. This is the hub's ``rpc`` callback."""
        request = messages.decode(method, data)
        member = next(iter(client.members.values()), None)
        try:
            match request:
                case messages.Time():
                    return self._clock(member.key if member else "")
                case messages.Locate():
                    return messages.Location(shard=self._shard(parse_code(request.code) or ""))
                case messages.Create() | messages.Join() if member is not None:
                    raise refusal("already_joined")
                case messages.Create():
                    return await self._create(_name(request.name), request.secret)
                case messages.Join():
                    return await self._join(parse_code(request.code), _name(request.name), request.secret)
                case messages.Renew():
                    room, player = await self.old_rooms.seat_of(request.token)
                    return self._seat(room.code, player, room.expires)
            if member is None:
                raise refusal("not_joined")
            if method in _FREQUENT_MOVES:
                # Wait for the next flush, to share a round trip with the buffered moves and avoid overtaking them.
                await self._moves_due.wait()
            return messages.Done(id=await self._publish(member.key, *self._event(member, method, request)))
        except PublishUncertainError as error:
            raise refusal("uncertain") from error
        except BrokerError as error:
            raise refusal("unavailable") from error

    def send(self, client: Client, data: Any) -> None:
        """Buffer a move that needs no response. This is the hub's ``send`` callback.

        It costs far less than an RPC, which matters because most events are taps.
        """
        method = str(data.get("op")) if isinstance(data, dict) else ""
        move = messages.decode(method, data)
        if not isinstance(move, Move):
            raise refusal("invalid", "only moves can be sent without an answer")
        for member in client.members.values():
            # Drop moves that are certain to be refused. Publishing them would evict useful events from the history that
            # the projection keeps for client recovery.
            room = self._rooms.get(member.key)
            if room is None or not (definite_refusal(room, move.phase) or is_waiting(self._rooms, room)):
                self._moves.append((member, method, move))

    async def publish_moves(self) -> None:
        """Publish the moves buffered by ``send`` in one round trip. They are dropped if Redis is unavailable."""
        self._moves_due.set()
        self._moves_due.clear()
        moves, self._moves = self._moves, []
        for member, method, move in moves:
            type_, event = self._event(member, method, move)
            self._relay.publish_soon(room_event(type_, member.key, event))

    def _clock(self, code: str) -> messages.Clock:
        room, now = self._rooms.get(code), self._rooms.now(code)
        # A missing heartbeat reveals a hung Redis before the projection's own commands time out.
        stands_still = room is not None and (is_overdue(room, now) or is_waiting(self._rooms, room))
        return messages.Clock(now=now, stalled=stands_still or not self._rooms.available)

    async def _create(self, name: str, secret: str | None) -> messages.Seat:
        """Create a room. During a Redis outage, its event waits in the outbox and the room opens later."""
        seed = secrets.token_bytes(16)
        key = secrets.token_bytes(32)
        player = _player_id(key, secret or secrets.token_hex(16), barred=())
        for attempt in range(_CODE_ATTEMPTS):
            created = events.Created(
                room=str(uuid.uuid4()),
                at=self._rooms.now(),
                code=random_code(seed, attempt),
                secret=key,
                player=player,
                name=name,
                source=player,
                rules=self._rules,
                edition=EDITION,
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
        except DATABASE_OUTAGES as error:
            _log.warning("could not save a room, because the database is unavailable: %s", type(error).__name__)
            raise refusal("database") from error

    async def _join(self, code: str | None, name: str, secret: str | None) -> messages.Seat:
        if code and self._rooms.available:
            # Load the shard first: on a busy server, that can take longer than the one-second timeout below.
            await self._rooms.load(code)
        # Wait a moment: another process may have created the room just now.
        room = await self._rooms.load(code, until=self._is_ready, timeout=1.0) if code else None
        if room is None:
            raise refusal("no_room" if self._rooms.available else "unavailable")
        secret = secret or secrets.token_hex(16)
        try:
            return await self._take_seat(room, name, secret)
        except RefusedError as error:
            if not str(error).startswith("not_in_room:"):
                raise
        # Our copy of the room hadn't yet seen another server refuse this ID. Publishing has brought it up to date.
        return await self._take_seat(self._rooms.get(room.code) or room, name, secret)

    def _is_ready(self, room: Room) -> bool:
        return not is_waiting(self._rooms, room)

    async def _take_seat(self, room: Room, name: str, secret: str) -> messages.Seat:
        player = _player_id(room.secret, secret, room.barred)
        if room.player(player) is None:
            # If an earlier attempt is still on its way, the rules skip this event as a duplicate.
            joined = events.Joined(player=player, source=player, number=0, name=name)
            await self._publish(room.code, "player.joined", joined)
        return self._seat(room.code, player, room.expires)

    def _seat(self, code: str, player: str, expires: int) -> messages.Seat:
        lifetime = (expires + VISIBLE_AFTER_EXPIRY_MS - self._rooms.now(code)) / 1000
        token = self._tokens.issue(player, channel=channel_of(code), lifetime=lifetime)
        waiting = not self._rooms.available or self._relay.circuit != "closed"
        return messages.Seat(code=code, player=player, token=token, waiting=waiting, shard=self._shard(code))

    def _shard(self, code: str) -> int | None:
        return zlib.crc32(channel_of(code).encode()) % self._relay.streams[ROOM].shards if self._routed else None

    def _event(self, member: Member, method: str, request: msgspec.Struct) -> tuple[str, msgspec.Struct]:
        """Convert a call to an event's type and data."""
        by: dict[str, Any] = {"player": member.user, "source": member.client.id, "number": next(self._numbers)}
        if isinstance(request, Move):
            move = msgspec.Raw(msgspec.json.encode(request))
            return f"game.{method}", events.GameInput(**by, phase=request.phase, move=move)
        type_, data = messages.EVENTS[type(request)]
        return type_, data(**by, **msgspec.structs.asdict(request))

    async def _publish(self, code: str, type_: str, data: msgspec.Struct) -> str:
        """Publish an event and return its entry ID once applied. Raise ``RefusedError`` if the rules refuse it."""
        room = await self._rooms.load(code)
        if room is not None and is_waiting(self._rooms, room):
            raise refusal("unavailable")
        change = await self._rooms.publish(room_event(type_, code, data))
        if change.state is None:
            raise refusal("no_room")
        for effect in change.outcome:
            if isinstance(effect, Refused):
                raise refusal(effect.why.value)
        return change.id


def _player_id(key: bytes, secret: str, barred: Collection[str]) -> str:
    """Derive a player ID from the room's and a client's secret, so that a repeated join gets the same seat.

    An ID that was refused or has lost its seat can't be used again, so the client then gets the next one.
    """
    digests = (hmac.digest(key, f"join/{attempt}/{secret}".encode(), "sha256") for attempt in itertools.count())
    candidates = (str(uuid.UUID(bytes=digest[:16], version=4)) for digest in digests)
    return next(player for player in candidates if player not in barred)


def _name(typed: str) -> str:
    name = clean_name(typed)
    if name is None:
        raise refusal("name_invalid")
    return name
