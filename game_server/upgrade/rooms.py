"""Import the rooms that version 1 servers left open, and accept their players' tokens.

Version 1 stored snapshots in its own Redis hash. They are needed because a room's first events may no longer be in the
stream. This module applies newer entries to each snapshot, publishes the result as ``room.restored``, and then deletes
the snapshot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from operator import methodcaller
from typing import Any, Literal

import jwt
import msgspec
import redis
from redis.exceptions import RedisError, ResponseError

from game_server.messages import refusal
from game_server.rules.entry import entry_order
from game_server.rules.events import deterministic_id
from game_server.rules.reducer import apply_entry
from game_server.rules.restoring import Restored, restore
from game_server.rules.state import Room
from game_server.streams import ROOM, channel_of, room_event
from zzol_relay import BrokerUnavailableError, Entry, Relay, stream_keys
from zzol_relay.hub import TokenError, Tokens
from zzol_relay.projections import Projection

__all__ = ["OldRooms"]

_log = logging.getLogger("game_server")

_PAGE = 500
_MIGRATION_ID_OFFSET = 10**9
"""``zzol-relay migrate`` may have added a multiple of this to the second part of an entry ID."""


class _Snapshot(msgspec.Struct):
    version: Literal[1]
    room: Room


class OldRooms:
    """Imports version 1 rooms. Call ``take_over`` until ``done`` is true. Processes may do this concurrently."""

    def __init__(self, relay: Relay, rooms: Projection[Room], tokens: Tokens) -> None:
        self.done = False
        self._relay = relay
        self._rooms = rooms
        self._tokens = tokens
        self._hash = f"{relay.settings.key_prefix}:game:snapshots"

    async def take_over(self) -> None:
        """Import the rooms unless already done. Raise ``BrokerError`` if Redis is unavailable."""
        if self.done:
            return
        try:
            self._connect().connection_pool.make_connection()
        except (ValueError, TypeError):
            # Version 1 also connected with from_url(), so it can't have used this URL (a Sentinel URL, for example).
            self.done = True
            return
        try:
            await self._take_over()
        except ResponseError as error:
            _log.warning("cannot search Redis for rooms saved by version 1 of the game: %s", error)
        except (RedisError, OSError) as error:
            raise BrokerUnavailableError(f"Redis does not answer: {type(error).__name__}") from error
        self.done = True

    async def seat_of(self, token: str) -> tuple[Room, str]:
        """Return the room and player ID for a version 1 token, or raise ``RefusedError``."""
        try:
            player = self._tokens.check(token).user
        except TokenError:
            raise refusal("not_in_room") from None
        # The token's signature was verified above.
        code, _, room_id = str(jwt.decode(token, options={"verify_signature": False}).get("room")).partition(":")
        was_done = self.done
        room = await self._rooms.load(code, until=lambda room: room.id == room_id, timeout=3.0) if room_id else None
        if room is None or room.id != room_id:
            raise refusal("no_room" if was_done and self._rooms.available else "unavailable")
        if room.player(player) is None:
            raise refusal("not_in_room")
        return room, player

    async def _take_over(self) -> None:
        rooms: dict[str, Room] = {}
        for code, saved in await self._call_redis(lambda client: list(client.hscan_iter(self._hash, count=_PAGE))):
            try:
                rooms[code.decode()] = _read(saved)
            except (ValueError, TypeError, KeyError):
                _log.warning("the snapshot of %r in %s has an unknown format, so it was not imported", code, self._hash)
        if not rooms:
            return
        keys = stream_keys(self._relay.settings.key_prefix, ROOM, self._relay.streams[ROOM].shards)
        read_to = dict.fromkeys(keys, "0-0")
        saved_at = {code: room.last for code, room in rooms.items()}
        async for entry in self._entries(read_to):
            milliseconds, number = entry_order(entry.id)
            if entry.key in rooms and (milliseconds, number % _MIGRATION_ID_OFFSET) > saved_at[entry.key]:
                rooms[entry.key] = apply_entry(rooms[entry.key], entry)[0] or rooms[entry.key]
        published = {}
        for code, room in rooms.items():
            event = room_event(
                "room.restored", code, Restored(room=room), event_id=deterministic_id(room.id, "restored")
            )
            published[code] = entry_order(await self._relay.publish(event, once=True))
        # Events that arrived during the import, such as minigame.recorded, may have been ignored because their room
        # didn't exist yet. Publish them again; duplicates are harmless.
        async for entry in self._entries(read_to):
            if entry.key in published and entry_order(entry.id) < published[entry.key]:
                await self._relay.publish(channel_of(entry.key), entry.type, entry.json())
        await self._call_redis(lambda client: client.hdel(self._hash, *rooms))
        _log.info("imported rooms saved by version 1 of the game (count: %d)", len(rooms))

    async def _entries(self, read_to: dict[str, str]) -> AsyncIterator[Entry]:
        """Yield each shard's entries after its ID in ``read_to``, and advance ``read_to`` past them."""
        for key in read_to:
            while page := await self._call_redis(methodcaller("xrange", key, f"({read_to[key]}", count=_PAGE)):
                read_to[key] = page[-1][0].decode()
                for id, fields in page:
                    yield Entry(id.decode(), [part for pair in fields.items() for part in pair])
                if len(page) < _PAGE:
                    break

    async def _call_redis(self, question: Callable[[redis.Redis], Any]) -> Any:
        """Call Redis in a thread, because redis-py's asyncio client may ignore cancellation or leak its socket."""

        def ask() -> Any:
            with self._connect() as client:
                return question(client)

        return await asyncio.to_thread(ask)

    def _connect(self) -> redis.Redis:
        url, timeout = self._relay.settings.redis_url, self._relay.settings.redis_timeout
        return redis.Redis.from_url(url, socket_timeout=timeout, socket_connect_timeout=timeout)


def _read(saved: bytes) -> Room:
    room = msgspec.json.decode(saved, type=_Snapshot).room
    if room.playing == "racing":
        for racer in room.game["racers"].values():
            racer[2] = _taps_by_tick(racer[0], racer[2])
    return restore(room)


def _taps_by_tick(tick: int, taps: list[list[int]]) -> list[int]:
    """Convert version 1's (milliseconds, count) pairs to ``Racer.taps``. A tap affects the next ten 100 ms ticks."""
    begins = range(tick * 100, max((at + 1000 for at, _ in taps), default=0), 100)
    return [sum(count for at, count in taps if at <= begin < at + 1000) for begin in begins]
