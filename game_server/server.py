"""One game server process: the rooms, and the hub that serves them to players.

A client calls ``create`` or ``join`` to get a token for the room's channel. After subscribing, it receives a snapshot
of the room followed by events. The hub handles reconnects, limits and slow clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection

import msgspec
from sqlalchemy import Engine
from websockets.asyncio.server import serve

from game_server import messages
from game_server.actions import Actions
from game_server.messages import refusal
from game_server.presence import Presence
from game_server.result_checks import ResultChecks
from game_server.rooms import is_waiting, project_rooms
from game_server.rules.effects import Announced, Lost, Removed
from game_server.rules.events import Heartbeat
from game_server.rules.settings import Rules
from game_server.rules.state import Room, Status
from game_server.rules.view import live_view, public_view
from game_server.streams import ROOM, channel_of, room_event
from game_server.web import with_pages
from zzol_relay import BrokerError, Entry, Relay
from zzol_relay.hub import Limits, Member, NotRecoverableError, Snapshot, Tokens
from zzol_relay.hub import Rules as StreamRules
from zzol_relay.projections import Change

__all__ = ["GameServer"]

_log = logging.getLogger("game_server")

_LIVE_GROUPS = 5
"""Rooms are split into this many groups that take turns getting live frames, so other messages never wait long."""
_LIVE_AT_ONCE = 4
"""Yield to the event loop after sending frames to this many rooms, so that inputs take priority.

An overloaded server then sends fewer frames, which is harmless because each frame supersedes the previous one.
"""
_LOST_AFTER = 5.0
"""Seconds to wait before calling a room lost. After Redis data loss, another server may still save it from memory."""
_SUBSCRIBE_AGAIN = 2500
"""Clients resubscribe by themselves after an unsubscribe with this code."""


class GameServer:
    """Serves the game to players.

    - ``relay``: a started relay with the streams from ``streams()``.
    - ``engine``: the engine for the game's tables.
    - ``tokens``: must have the same keys in all processes.
    - ``rules``: durations and limits for new rooms.
    - ``origins``: other websites whose pages may connect.
    - ``routed``: whether clients should put their shard in the URL, so that a load balancer can route by it.
    """

    def __init__(
        self,
        relay: Relay,
        engine: Engine,
        *,
        tokens: Tokens,
        rules: Rules | None = None,
        origins: Collection[str] = (),
        max_connections: int = 10_000,
        routed: bool = False,
    ) -> None:
        unchecked: set[str] = set()
        self.rooms = project_rooms(relay, self._room_changed, self._has_players, unchecked)
        self._actions = Actions(relay, engine, self.rooms, tokens, rules or Rules(), routed)
        self.hub = relay.hub(
            ROOM,
            tokens=tokens,
            anonymous=True,
            origins=origins,
            rules={ROOM: StreamRules(subscribe="token")},
            subscribe=self._admit,
            snapshot=self._welcome,
            render=self._render,
            rpc=self._actions.call,
            send=self._actions.send,
            presence=True,
            # A phone without a signal doesn't close its socket. These pings reveal it within 6 s, and still
            # allow for a round trip of over 3 s.
            limits=Limits(connections=max_connections, subscriptions=1, ping_interval=1.5, ping_timeout=4),
        )
        self.races: set[str] = set()
        """The rooms that get live frames."""
        self.task_failures = 0
        self._relay = relay
        self._presence = Presence(relay, self.rooms, self.hub)
        self._checks = ResultChecks(engine, self.rooms, unchecked)
        self._live_groups = itertools.cycle(range(_LIVE_GROUPS))
        self._stalled = False

    @contextlib.asynccontextmanager
    async def serve(self, host: str, port: int, *, reuse_port: bool = False) -> AsyncIterator[tuple[str, int]]:
        """Accept connections, even during a Redis outage, and yield the address. Drain the clients on exit."""
        options = {**with_pages(self.hub, self._relay), "reuse_port": reuse_port or None}
        # Start the projection first, so that it applies each entry before the hub renders that entry.
        async with self.rooms, self.hub, serve(self.hub.websocket_handler, host, port, **options) as server:
            steps = {
                self._actions.publish_moves: 0.02,
                self._send_live_frames: 0.02,
                self._presence.correct_rooms: 0.25,
                self._checks.check_rooms: 0.25,
                self._report_outage: 0.25,
                self._actions.old_rooms.take_over: 0.25,
            }
            began = time.monotonic()
            tasks = [asyncio.create_task(self._repeat(step, interval, began)) for step, interval in steps.items()]
            try:
                yield server.sockets[0].getsockname()[:2]
            finally:
                await self.hub.drain()
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                self._actions.close()
                self._checks.close()

    # Called by the hub

    async def _admit(self, member: Member) -> bool:
        """Authorize a subscription. A valid token isn't enough, because the player may have left or been kicked."""
        messages.check_version(member.data)

        def knows_player(room: Room) -> bool:
            if room.lost or is_waiting(self.rooms, room):
                return False
            return room.player(member.user) is not None or member.user in room.barred

        room = await self.rooms.load(member.key, timeout=3.0)
        if room is None or not knows_player(room):
            # A new room's event may still be waiting in the outbox. Any other token was issued for an applied event.
            was_open = room is not None or (isinstance(member.data, dict) and member.data.get("returning") is True)
            if was_open:
                # Once this event, which changes nothing, has come back, we have applied everything that Redis has.
                await self.rooms.publish(room_event("room.heartbeat", member.key, Heartbeat(room="")))
            room = await self.rooms.load(member.key, until=knows_player, timeout=_LOST_AFTER)
            if room is None or not knows_player(room):
                is_certain = was_open and self.rooms.available and not (room and is_waiting(self.rooms, room))
                raise refusal("not_in_room", _why_unknown(room)) if is_certain else refusal("unavailable")
        _check_player(room, member)
        self.races.add(room.code)
        return True

    def _welcome(self, member: Member) -> Snapshot:
        room, now = self.rooms[member.key], self.rooms.now(member.key)
        if room.lost or is_waiting(self.rooms, room):
            # Another server may have a better copy. The client retries, and _admit() waits for that copy.
            raise refusal("unavailable")
        # The player may have been kicked since _admit() ran.
        _check_player(room, member)
        welcome = messages.Welcome(id=room.last_id, now=now, room=public_view(room, member.user, at=now))
        return Snapshot(welcome, id=self.rooms.position(member.key))

    def _render(self, entry: Entry) -> bytes | None:
        """Render the entry's ``Announced`` effect, if any. Raw entries may contain secrets, so they are never sent."""
        try:
            change = self.rooms.change(entry)
        except LookupError as error:
            raise NotRecoverableError from error
        if change is None or change.state is None:
            return None
        if change.state.id != self.rooms.get(change.key, change.state).id:
            # The entry belongs to an earlier room with the same join code.
            return None
        for effect in change.outcome:
            if isinstance(effect, Announced):
                room = public_view(change.state)
                return msgspec.json.encode(messages.Event(id=entry.id, type=effect.type, data=effect.data, room=room))
        return None

    # Called by the projection

    def _has_players(self, code: str) -> bool:
        return bool(self.hub.members(channel_of(code)))

    def _room_changed(self, change: Change[Room]) -> None:
        before, room = change.before, change.state
        if before is not None and (room is None or room.id != before.id):
            # Another room can now reuse this join code and channel, and these players must not see its events.
            for member in self.hub.members(channel_of(change.key)):
                member.unsubscribe("over")
        if room is not None and room.playing is not None:
            self.races.add(change.key)
        for effect in change.outcome:
            if isinstance(effect, Removed):
                # Use call_soon() so that the hub sends the event before the player is unsubscribed.
                asyncio.get_running_loop().call_soon(self._remove, change.key, effect)
            elif isinstance(effect, Lost):
                # Only our copy may be lost, so let _admit() decide.
                for member in self.hub.members(channel_of(change.key)):
                    member.unsubscribe("lost", code=_SUBSCRIBE_AGAIN)

    def _remove(self, code: str, removed: Removed) -> None:
        for member in self.hub.members(channel_of(code)):
            if member.user == removed.player:
                member.unsubscribe(removed.why)

    # Periodic tasks

    async def _send_live_frames(self) -> None:
        """Send live frames, such as race positions. Each process computes its own, without writing to a stream."""
        group = next(self._live_groups)
        for done, code in enumerate([code for code in self.races if hash(code) % _LIVE_GROUPS == group]):
            if done and done % _LIVE_AT_ONCE == 0:
                await asyncio.sleep(0)
            room, now = self.rooms.get(code), self.rooms.now(code)
            game = live_view(room, now) if room is not None and self._has_players(code) else None
            if game is None:
                self.races.discard(code)
            else:
                self.hub.send(channel_of(code), messages.Live(at=now, game=game), latest="live")

    async def _report_outage(self) -> None:
        was_stalled, self._stalled = self._stalled, not self.rooms.available
        if self._stalled and not was_stalled:
            for code in self.rooms:
                self.hub.send(channel_of(code), messages.Stalled())

    async def _repeat(self, step: Callable[[], Awaitable[None]], interval: float, began: float) -> None:
        # Run at a fixed rate from a common start time, so that steps don't drift and can share event loop wakeups.
        beat, task = 0.0, asyncio.current_task()
        # A step may swallow the cancellation: asyncio.wait_for does so before Python 3.12.
        while task is not None and not task.cancelling():
            beat = max(beat, (time.monotonic() - began) // interval) + 1
            await asyncio.sleep(began + beat * interval - time.monotonic())
            try:
                await step()
            except BrokerError as error:
                # The relay logs and counts the outage itself.
                _log.debug("background task %s is waiting for Redis: %s", step.__name__, error)
            except Exception:
                self.task_failures += 1
                _log.exception("background task %s failed and will be retried", step.__name__)
                await asyncio.sleep(1.0)


def _why_unknown(room: Room | None) -> str:
    """Explain why a room doesn't know a player who has a token for it."""
    return "lost" if room is None or room.lost else "forgotten"


def _check_player(room: Room, member: Member) -> None:
    player = room.player(member.user)
    # A player who left may have to pay, and so can see the result.
    if player is None or (player.left and room.status is not Status.DONE):
        raise refusal("not_in_room", room.removed.get(member.user, ""))
