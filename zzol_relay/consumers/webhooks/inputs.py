"""Remembers whose inputs a webhook's backend has refused, so that one player cannot block a room.

It takes several requests to find one bad input, and a player can send them faster than that. So a player *floods* a
lane if the backend has refused three of their inputs there, and the lane is more than a second behind at that pace. For
example, a refusal took 0.2 s, and six events wait. Then all inputs of that player in a refused request become dead
letters together.

A single refused input is sent a second time, and becomes a dead letter if the health probes succeed. An anonymous
client counts as a new player with each connection.

An *input* is an event that a client has sent.
"""

from __future__ import annotations

import dataclasses
import time

from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch

_FLOOD_MIN_REFUSALS = 3
_FLOOD_LAG_SECONDS = 1.0
_REFUSAL_TTL_SECONDS = 60.0
"""Seconds after the last refusal at which a player is forgotten."""
_MAX_LANES = 1000
_MAX_PLAYERS_PER_LANE = 50


def player_of(received: Received) -> str | None:
    """Who has published the entry: a user, or the connection of an anonymous client. None for the backend's events."""
    sender = None if received.entry is None else received.entry.sender
    if sender is None:
        return None
    return f"user {sender.user}" if sender.user else f"client {sender.client}"


@dataclasses.dataclass(frozen=True, slots=True)
class _Refusals:
    count: int
    seconds: float
    """How long the last one took."""
    forgotten_at: float


class RefusedInputs:
    """Recent refusals by lane and player. When full, it evicts those whose last refusal is oldest."""

    def __init__(self) -> None:
        self._lanes: dict[str, dict[str, _Refusals]] = {}

    def add(self, lane: str, player: str, seconds: float) -> None:
        """Record that the backend has refused a single input, and that it took ``seconds`` to find that out."""
        players = self._players(lane)
        before = players.pop(player, None)
        count = 1 if before is None else before.count + 1
        players[player] = _Refusals(count, seconds, time.monotonic() + _REFUSAL_TTL_SECONDS)
        if len(players) > _MAX_PLAYERS_PER_LANE:
            del players[next(iter(players))]
        self._lanes.pop(lane, None)
        self._lanes[lane] = players
        if len(self._lanes) > _MAX_LANES:
            del self._lanes[next(iter(self._lanes))]

    def has(self, lane: str) -> bool:
        """Whether an input of this lane was refused recently."""
        return bool(self._players(lane))

    def flooding(self, batch: LaneBatch) -> set[str]:
        """The players who flood the lane of this batch."""
        return {
            player
            for player, refusals in self._players(batch.lane).items()
            if refusals.count >= _FLOOD_MIN_REFUSALS and batch.backlog * refusals.seconds > _FLOOD_LAG_SECONDS
        }

    def _players(self, lane: str) -> dict[str, _Refusals]:
        now = time.monotonic()
        return {player: each for player, each in self._lanes.get(lane, {}).items() if each.forgotten_at > now}
