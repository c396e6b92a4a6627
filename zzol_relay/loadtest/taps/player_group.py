"""A child process that runs tapping players. It verifies their deliveries when the parent sends ``LoadOver``."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import NamedTuple

from zzol_relay.base.batches import batched
from zzol_relay.loadtest.errors import EntryError
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan, redact_url
from zzol_relay.loadtest.player_group import (
    DEPARTURE_POLL_SECONDS,
    MAX_WAIT_FACTOR,
    Entered,
    PlayerGroup,
    Verdict,
    run_process,
)
from zzol_relay.loadtest.tally import AllowedGap, Received, Sent, is_complete, verify
from zzol_relay.loadtest.taps.player import Player, api_of

_JOIN_CONCURRENCY = 50
"""Maximum number of concurrent joins: per process for the initial rooms, and per room during the ramp-up."""


class LoadOver(NamedTuple):
    """Tells a process that the load is over and that it should verify its deliveries.

    - ``recorded``: the log of recorded events for each room.
    - ``in_doubt``: time spans in which Redis may have lost entries.
    - ``outbox_until``: the deadline for recorded events to arrive, set only if the parent couldn't read the outbox.
    """

    recorded: Mapping[int, Sent]
    in_doubt: Sequence[tuple[float, float]]
    outbox_until: float | None


def run_group(pipe: Connection, number: int, plan: LoadPlan) -> None:
    """Run the child process until the parent closes the pipe."""
    run_process(lambda: _TapGroup(pipe, number, plan))


class _TapGroup(PlayerGroup[LoadOver]):
    def __init__(self, pipe: Connection, number: int, plan: LoadPlan) -> None:
        super().__init__(pipe, plan, Meter())
        self._api = api_of(plan)
        self._planned_rooms = {
            room: [Player(plan, room, seat, self._meter, self._api) for seat in range(plan.players)]
            for room in range(number, plan.total_rooms, plan.processes)
        }
        self._rooms = {room: players for room, players in self._planned_rooms.items() if room < plan.initial_rooms}
        """The rooms to verify. The ramp-up adds each room that has joined."""
        self._players = [player for room in self._rooms.values() for player in room]
        self._playing: list[asyncio.Task[None]] = []
        self._departed: set[Player] = set()
        """The players of stopped rooms who have disconnected. They are verified as if they were still subscribed."""

    async def _enter(self) -> bool:
        for some in batched(self._players, _JOIN_CONCURRENCY):
            failures = [
                each for each in await asyncio.gather(*(one.enter() for one in some), return_exceptions=True) if each
            ]
            if failures and not isinstance(failures[0], EntryError):
                raise failures[0]
            self._pipe.send(Entered(len(some) - len(failures), str(failures[0]) if failures else ""))
            if failures:
                return False
        return True

    def _begin(self, tasks: asyncio.TaskGroup, end: float) -> list[asyncio.Task[None]]:
        self._playing = [tasks.create_task(self._play(tasks, room, end)) for room in self._planned_rooms]
        return self._playing

    async def _play(self, background: asyncio.TaskGroup, room: int, end: float) -> None:
        if not await self._join_in_ramp_up(room, end, lambda: self._join(room)):
            return
        room_end = end - self._plan.duration + self._plan.end_of(room)
        async with asyncio.TaskGroup() as tasks:
            for player in self._rooms[room]:
                tasks.create_task(player.play(room_end))
        if self._plan.stops_early(room):
            # Players who don't tap return at once.
            await asyncio.sleep(room_end - time.monotonic())
            self._departures.append(background.create_task(self._depart(room)))

    async def _depart(self, room: int) -> None:
        """Disconnect the room's players once they have received everything that was sent to it."""
        players = self._rooms[room]
        recorded = await self._recorded_in(room, ())
        senders = [*(player.sent for player in players[: self._plan.publishers]), recorded]

        def has_all(player: Player) -> bool:
            return player.inside.is_set() and all(map(is_complete, senders, player.received))

        while True:
            # Sleep even before the first check, because the last transaction has only just ended.
            await asyncio.sleep(DEPARTURE_POLL_SECONDS)
            if all(map(has_all, players)):
                break
        self._departed.update(players)
        await asyncio.gather(*(player.leave() for player in players))

    async def _join(self, room: int) -> None:
        players = self._planned_rooms[room]
        for some in batched(players, _JOIN_CONCURRENCY):
            for error in await asyncio.gather(*(player.enter() for player in some), return_exceptions=True):
                if error:
                    raise error
        self._rooms[room] = players
        self._players += players

    async def _verify(self, command: LoadOver) -> Verdict:
        await asyncio.wait(self._playing)
        await self._cancel_departures()
        await asyncio.gather(*(player.reconnect() for player in self._players if player not in self._departed))
        for player, (since, until) in itertools.product(self._players, command.in_doubt):
            # Allow missing taps on a durable stream, whose players aren't told about Redis data loss.
            for received in player.received[:-1] if player.durable else ():
                received.gaps.append(AllowedGap("live_only", -1, until, since))
        if command.outbox_until is not None:
            await self._wait_for_outbox(command, command.outbox_until)
        has_drained = await self._catch_up(command)
        verdict = self._verdict(command)
        verdict.counts["still_arriving"] = int(not has_drained)
        return verdict

    async def _leave(self) -> None:
        await asyncio.gather(*(player.leave() for room in self._planned_rooms.values() for player in room))
        if self._api:
            await self._api.close()

    def _inside(self) -> int:
        return sum(player.inside.is_set() for player in self._players)

    def _is_present(self, player: Player) -> bool:
        return player.inside.is_set() or player in self._departed

    def _pairs(self, command: LoadOver) -> Iterator[tuple[int, Player, Sent, Received]]:
        for number, room in self._rooms.items():
            senders = [*(player.sent for player in room[: self._plan.publishers]), command.recorded.get(number, Sent())]
            for player in room:
                for sent, received in zip(senders, player.received, strict=True):
                    yield number, player, sent, received

    def _has_all(self, command: LoadOver) -> bool:
        return all(
            player.is_rejected or (self._is_present(player) and is_complete(sent, received))
            for _, player, sent, received in self._pairs(command)
        )

    async def _wait_for_outbox(self, command: LoadOver, until: float) -> None:
        """Wait for recorded events when the parent couldn't read the outbox.

        A room's events are published in order, so those after the last one that any player received may still be in the
        outbox. They count as overdue rather than lost.
        """
        while time.monotonic() < until and not self._has_all(command):
            await asyncio.sleep(0.5)
        for room in self._rooms.values():
            published = max(player.received[-1].highest for player in room)
            for player in room:
                player.received[-1].gaps.append(AllowedGap("overdue", published, math.inf))

    async def _catch_up(self, command: LoadOver) -> bool:
        """Wait until all players have reconnected and caught up, or nothing has arrived for ``patience`` seconds.

        Return False if messages were still arriving at the overall time limit.
        """
        began = progress_at = time.monotonic()
        patience, known = self._plan.patience, -1
        while (now := time.monotonic()) < min(progress_at + patience, began + MAX_WAIT_FACTOR * patience):
            # Sleep even before the first check, because a duplicate may still be in flight.
            await asyncio.sleep(0.5)
            if self._has_all(command):
                return True
            if (got := sum(len(received.numbers) for *_, received in self._pairs(command))) != known:
                known, progress_at = got, now
        return now >= progress_at + patience

    def _verdict(self, command: LoadOver) -> Verdict:
        counts = Counter(stranded=sum(not self._is_present(player) for player in self._players))
        examples: list[str] = []
        for room, player, sent, received in self._pairs(command):
            found = verify(sent, received, present=self._is_present(player))
            counts.update(found)
            flaws = [f"{found[each]} {each}" for each in ("lost", "duplicated", "inverted", "invented") if found[each]]
            if flaws and len(examples) < 3:
                what = "recorded events" if received is player.received[-1] else "one player's taps"
                flawed = ", ".join(flaws).replace("inverted", "out of order").replace("invented", "unexpected")
                where = f"a player in {self._plan.channel(room)} on {redact_url(player.target)}"
                examples.append(f"For example, {where} had these problems with {what}: {flawed}.")
        return Verdict(counts, examples, any(player.durable for player in self._players), self._meter.take())
