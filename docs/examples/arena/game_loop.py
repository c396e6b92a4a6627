"""Runs the game loop of each room in one process, and moves it to another if that process stops, crashes or freezes.

A projection holds each room's owner, fencing token and last state. A claim takes the room's lease, and each frame
renews it. All processes apply these entries in the stream's order, so all reject the same ones of a stale owner.

Copy this file into your game. docs/guides/game-loops.md explains it.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
import traceback
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import msgspec
import orjson
from msgspec.structs import replace
from sqlalchemy.orm import Session

from zzol_relay import BrokerError, Entry, Event, InvalidEventError, Relay
from zzol_relay.hub import NotRecoverableError

State = TypeVar("State")
Input = TypeVar("Input")

log = logging.getLogger(__name__)

LEASE_MS = 1000
CLAIM_JITTER_SECONDS = 0.1  # The first claim wins, so a random delay spreads the rooms over the processes.
INPUT_LEAD_SECONDS = 0.01  # Inputs are sent this long before the tick, to reach the owner in time.
IDLE_TIMEOUT_SECONDS = 30  # A room is closed after this time without an input, or without a successful step.
MAX_INPUTS_PER_TICK = 16  # Of one player. The oldest are dropped.
MAX_INPUT_BYTES = 256
MAX_CONCURRENT_SAVES = 4


@dataclass(frozen=True, kw_only=True)
class Game(Generic[State, Input]):
    """The rules. ``state`` and ``input`` are types that msgspec can read back from JSON, such as dataclasses."""

    state: type[State]
    input: type[Input]
    step: Callable[[State, dict[str, list[Input]]], object]
    """Changes the state by one tick, given each user's inputs. Returns the match's result, or None to go on."""
    view: Callable[[State], object]
    """What the players may see of a state."""
    save: Callable[[Session, str, Any], None]
    """Writes the result of the room with this key. It runs on a thread, and must not commit."""
    ticks_per_second: float = 20


class Room(msgspec.Struct, frozen=True):
    """What all processes know of a room."""

    match: str
    data: str  # The state as JSON, or the result if the match has finished.
    tick: int = 0
    owner: str = ""
    token: int = 0  # The fencing token. Each successful claim raises it.
    expires_at: int = 0  # By Redis's clock.
    has_finished: bool = False


# Match, owner, token, tick and data. In an object, the hub would look for its per-user field.
_decode_entry = msgspec.json.Decoder(tuple[str, str, int, int, msgspec.Raw]).decode


def apply(room: Room | None, entry: Entry) -> tuple[Room | None, bool]:
    """The room after this entry, and whether the entry is valid and for the players."""
    if room is not None and entry.type in ("result", "loop.saved") and entry.correlation_id == room.match:
        return None, False
    if not entry.type.startswith("loop.") or entry.type == "loop.saved":
        return room, False
    match, owner, token, tick, data = _decode_entry(entry.data)
    if room is None and entry.type == "loop.opened":
        return Room(match, str(data, "utf-8")), False
    if room is None or match != room.match:
        return room, False
    has_expired = entry.milliseconds >= room.expires_at
    expires_at = entry.milliseconds + LEASE_MS
    if entry.type == "loop.claimed":
        # A process that has missed frames must not set the room back.
        if has_expired and (token, tick) == (room.token, room.tick):
            return replace(room, owner=owner, token=token + 1, expires_at=expires_at), False
        return room, False
    is_from_owner = (owner, token) == (room.owner, room.token) and not has_expired
    # Redis may have lost a claim before this process read it. Then the owner that has come further wins.
    is_from_unknown_owner = token >= room.token and (owner, token) != (room.owner, room.token)
    if not (is_from_owner or (is_from_unknown_owner and tick > room.tick)):
        return room, False
    if entry.type == "loop.released":
        return replace(room, expires_at=0), False
    if room.has_finished:
        return room, False
    if entry.type == "loop.renewed":
        return replace(room, expires_at=expires_at), False
    if entry.type == "loop.closed":
        return None, True
    has_finished = entry.type == "loop.finished"
    return Room(match, str(data, "utf-8"), tick, owner, token, expires_at, has_finished), not has_finished


@dataclass
class _OwnRoom(Generic[State, Input]):
    claim: Room
    tick: int
    data: bytes
    state: State | None = None
    inputs: dict[str, list[Input]] = field(default_factory=dict)
    idle_ticks: int = 0
    has_failed: bool = False
    has_finished: bool = False
    has_tried_saving: bool = False

    def holds(self, room: Room | None) -> bool:
        claim = self.claim
        return room is not None and (room.match, room.owner, room.token) == (claim.match, claim.owner, claim.token)


def _log_error(action: str, key: str, error: Exception) -> None:
    # The error's message may quote a hidden state.
    stack = "".join(traceback.format_tb(error.__traceback__))
    log.error("%s of room %s failed with %s\n%s", action, key, type(error).__name__, stack)


class GameLoop(Generic[State, Input]):
    """One instance per process. Not thread-safe.

    The stream ``frames`` holds whole states, so each hub for it needs ``render=loop.render``. Serve ``inputs`` in none.
    """

    def __init__(
        self, relay: Relay, sessions: Callable[[], Session], game: Game[State, Input], *, frames: str, inputs: str
    ) -> None:
        if game.ticks_per_second * LEASE_MS < 2000:
            raise ValueError("a lease needs two ticks; raise ticks_per_second or LEASE_MS")
        if frames == inputs:
            raise ValueError("players would see all inputs; give them a stream of their own")
        self.id = uuid.uuid4().hex[:16]
        self.rooms = relay.projection("game-loop", stream=frames, state=Room, apply=apply)
        self._relay = relay
        self._sessions = sessions
        self._game = game
        self._frames = frames
        self._inputs = inputs
        self._decode_state = msgspec.json.Decoder(game.state).decode
        self._decode_input = msgspec.json.Decoder(game.input).decode
        self._decode_batch = msgspec.json.Decoder(dict[str, list[game.input]]).decode  # type: ignore[name-defined]
        self._unsent: dict[str, dict[str, list[orjson.Fragment]]] = {}
        self._own: dict[str, _OwnRoom[State, Input]] = {}
        self._claims: dict[str, asyncio.TimerHandle] = {}
        self._saves: dict[str, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run rooms in this block, and then hand them over. Enter it after the relay, and before the hub."""
        async with self.rooms, self._relay.subscribe(self._inputs, self._receive_inputs):
            ticking = asyncio.create_task(self._run())
            try:
                yield
            finally:
                ticking.cancel()
                for claim in self._claims.values():
                    claim.cancel()
                self._claims.clear()
                for key, room in self.rooms.items():
                    if room.owner == self.id:
                        self._publish(key, "loop.released", room, room.tick)
                # Another process repeats a save that does not finish.
                await asyncio.wait([ticking, *self._saves.values()], timeout=LEASE_MS / 1000)

    async def open(self, key: str, state: State) -> bool:
        """Begin a match. Returns False if the room already has one. Raises ``BrokerError`` without Redis."""
        encoded = msgspec.json.encode(state)
        self._decode_state(encoded)  # Raises if no owner could read it.
        data = (uuid.uuid4().hex, "", 0, 0, orjson.Fragment(encoded))
        change = await self.rooms.publish(f"{self._frames}:{key}", "loop.opened", data)
        return change.before is None

    def submit(self, key: str, user: str, data: object) -> bool:
        """Queue a player's input for the next tick. Returns False if it is too large, or not of the game's type."""
        try:
            encoded = msgspec.json.encode(data)
            if len(encoded) > MAX_INPUT_BYTES:
                return False
            self._decode_input(encoded)
        except (msgspec.ValidationError, RecursionError, UnicodeError):
            return False
        queued = self._unsent.setdefault(key, {}).setdefault(user, [])
        queued.append(orjson.Fragment(encoded))
        del queued[:-MAX_INPUTS_PER_TICK]
        return True

    def render(self, entry: Entry) -> bytes | None:
        """For the hub. Players get ``{"frame": view}``, and at the end ``{"result": ...}`` or ``{"closed": true}``."""
        if not entry.type.startswith("loop."):
            return entry.data
        if entry.type not in ("loop.frame", "loop.closed"):
            return None
        try:
            change = self.rooms.change(entry)
        except LookupError:
            if entry.type == "loop.closed":
                raise NotRecoverableError from None
            return None  # The next frame has the whole view.
        if change is None:
            return None
        if change.state is None:
            return b'{"closed":true}'
        try:
            return msgspec.json.encode({"frame": self._game.view(self._decode_state(change.state.data))})
        except Exception as error:
            # The hub logs this, and the original message may quote a hidden state.
            raise RuntimeError(f"view failed with {type(error).__name__}").with_traceback(error.__traceback__) from None

    async def _run(self) -> None:
        interval = 1 / self._game.ticks_per_second
        lead = min(INPUT_LEAD_SECONDS, interval / 4)
        while True:
            # The wall clock aligns the ticks of all processes. Missed ticks are skipped.
            await asyncio.sleep(interval - (time.time() + lead) % interval)
            while self._unsent:
                key, batch = self._unsent.popitem()
                try:
                    with suppress(BrokerError):
                        self._relay.publish_soon(f"{self._inputs}:{key}", "loop.inputs", batch)
                except Exception as error:
                    _log_error("sending the inputs", key, error)
            await asyncio.sleep(lead)
            if self.rooms.available:
                self._own = {key: own for key, own in self._own.items() if own.holds(self.rooms.get(key))}
                for key, room in self.rooms.items():
                    self._tick(key, room)

    def _receive_inputs(self, stream: str, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if own := self._own.get(entry.key or ""):
                # During a deploy, the sender may have another type of input.
                with suppress(msgspec.ValidationError):
                    for user, inputs in self._decode_batch(entry.data).items():
                        own.inputs[user] = [*own.inputs.get(user, ()), *inputs][-MAX_INPUTS_PER_TICK:]

    def _tick(self, key: str, room: Room) -> None:
        if self.rooms.now(key) >= room.expires_at:
            if key not in self._claims:
                delay = random.uniform(0, CLAIM_JITTER_SECONDS)
                self._claims[key] = asyncio.get_running_loop().call_later(delay, self._claim, key, room)
        elif room.owner == self.id:
            if key not in self._own:
                self._own[key] = _OwnRoom(room, room.tick, room.data.encode())
            own = self._own[key]
            if not room.has_finished:
                self._advance(key, own)
            elif not own.has_tried_saving and key not in self._saves and len(self._saves) < MAX_CONCURRENT_SAVES:
                # If it fails, the lease expires, and the next owner tries again.
                own.has_tried_saving = True
                self._saves[key] = asyncio.create_task(self._save(key, room))

    def _claim(self, key: str, room: Room) -> None:
        del self._claims[key]
        self._publish(key, "loop.claimed", room, room.tick)

    def _advance(self, key: str, own: _OwnRoom[State, Input]) -> None:
        own.idle_ticks += 1
        try:
            if own.has_finished:  # The first entry may be lost.
                self._publish(key, "loop.finished", own.claim, own.tick, own.data)
            elif own.idle_ticks > IDLE_TIMEOUT_SECONDS * self._game.ticks_per_second:
                self._publish(key, "loop.closed", own.claim, own.tick)
            else:
                self._step(key, own)
        except Exception as error:
            if not own.has_failed:
                _log_error("a step", key, error)
            own.has_failed = True
            own.state = None  # The step may have changed a part of it.
            self._publish(key, "loop.renewed", own.claim, own.tick)

    def _step(self, key: str, own: _OwnRoom[State, Input]) -> None:
        inputs = own.inputs
        own.inputs = {}
        if own.state is None:
            own.state = self._decode_state(own.data)
        result = self._game.step(own.state, inputs)
        has_finished = result is not None
        data = msgspec.json.encode(result if has_finished else own.state)
        if not has_finished:
            self._decode_state(data)  # Raises if no other process could read it.
        self._publish(key, "loop.finished" if has_finished else "loop.frame", own.claim, own.tick + 1, data)
        own.tick += 1
        own.data = data
        own.has_finished = has_finished
        if inputs:
            own.idle_ticks = 0

    def _publish(self, key: str, kind: str, room: Room, tick: int, data: bytes = b"null") -> None:
        fenced = (room.match, self.id, room.token, tick, orjson.Fragment(data))
        # The relay logs an outage, and the next tick makes up for this entry.
        with suppress(BrokerError):
            self._relay.publish_soon(f"{self._frames}:{key}", kind, fenced, latest=kind)

    async def _save(self, key: str, room: Room) -> None:
        try:
            await asyncio.to_thread(self._commit_result, key, room)
        except Exception as error:
            _log_error("saving the result", key, error)
        finally:
            del self._saves[key]

    def _commit_result(self, key: str, room: Room) -> None:
        """Only the first result is saved, because the outbox refuses a second event with the match's id."""
        result = msgspec.json.decode(room.data)
        channel = f"{self._frames}:{key}"
        event = Event(channel, "result", {"result": result}, event_id=uuid.UUID(room.match), correlation_id=room.match)
        with self._sessions() as session, session.begin():
            try:
                self._relay.record(session, event)
            except InvalidEventError as error:
                if error.field != "event_id":
                    raise
                # This frees the room. As a direct event, it could overtake the result.
                self._relay.record(session, Event(channel, "loop.saved", correlation_id=room.match))
            else:
                self._game.save(session, key, result)
