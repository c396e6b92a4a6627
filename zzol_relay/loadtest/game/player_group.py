"""A child process that runs rooms of scripted players.

Only the players know which channels they used, so after the load the process reports the channels in ``Played``. The
parent replies with ``Compare``, which contains their outbox rows.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
import warnings
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from multiprocessing.connection import Connection as Pipe
from typing import Any, NamedTuple

from zzol_relay.base.batches import batched
from zzol_relay.base.reporting.error_report import first_member
from zzol_relay.loadtest.errors import JoinError, PlanError, UnreachableError
from zzol_relay.loadtest.game.background import BackgroundErrors
from zzol_relay.loadtest.game.check import Checked, run_check
from zzol_relay.loadtest.game.connection import Connection
from zzol_relay.loadtest.game.departure import Departure
from zzol_relay.loadtest.game.log import Membership
from zzol_relay.loadtest.game.room import Room, ScriptError
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.game.shared import Shared, Turn
from zzol_relay.loadtest.game.verifier import Findings, Verifier
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.player_group import (
    DEPARTURE_POLL_SECONDS,
    MAX_WAIT_FACTOR,
    Entered,
    PlayerGroup,
    Verdict,
    run_process,
)
from zzol_relay.loadtest.sql.recorded import PublishedRow

_JOIN_CONCURRENCY = 20
"""Maximum number of rooms that join concurrently."""
_REPORT_INTERVAL_SECONDS = 0.25
_TURNS_AFTER_OUTAGE = 3
"""Allows for the interrupted turn, a whole new one, and the time to receive the missed events."""
_ADDRESS_IS_RIGHT = "The address has worked before, so the server is down or overloaded."


class Broken(NamedTuple):
    """The test script has raised an error during the load."""

    traceback: str


class ChannelsJoined(NamedTuple):
    """The channels of a room that has joined during the ramp-up. With stages, the parent replies."""

    room: int
    channels: set[str]


class Progress(NamedTuple):
    """A progress report from one process.

    - ``turns``: the turns that have ended since the previous report.
    - ``last_successes``: ``Room.last_success`` by room number.
    - ``complete_until``: every turn that the process started before this second of the load has ended.
    """

    process: int
    turns: Counter[Turn]
    last_successes: dict[int, float]
    complete_until: float


class Played(NamedTuple):
    """Reports that a process has finished playing.

    ``channels`` are the channels that its players joined, ``types`` are the event types they received, and ``streams``
    are the streams that delivered anything to them.
    """

    channels: set[str]
    types: set[str]
    streams: set[str]


class Compare(NamedTuple):
    """Tells a process to verify its deliveries.

    ``outbox`` holds the published rows by channel, or is None if they are unknown. ``types`` and ``streams`` are merged
    from all ``Played`` messages. ``in_doubt`` lists the time spans in which Redis may have lost direct events.
    """

    outbox: Mapping[str, Sequence[PublishedRow]] | None
    types: set[str]
    streams: set[str]
    in_doubt: Sequence[tuple[float, float]]


class Hidden(NamedTuple):
    """Counts of recorded events for each type that no player ever received. Sent before the ``Verdict``."""

    counts: Counter[str]


def run_group(pipe: Pipe, number: int, plan: LoadPlan) -> None:
    """Run the child process until the parent closes the pipe."""
    if plan.environment is not None:
        os.environ.clear()
        os.environ.update(plan.environment)
    run_process(lambda: _GameGroup(pipe, number, plan))


def _stream_of(channel: str) -> str:
    return channel.partition(":")[0]


class _GameGroup(PlayerGroup[Compare]):
    def __init__(self, pipe: Pipe, number: int, plan: LoadPlan) -> None:
        self._shared = Shared(plan.patience, self._on_background_error, plan.protobuf)
        super().__init__(pipe, plan, self._shared.meter)
        self._number = number
        self._rooms: list[Room] = []
        self._script: Script | None = None
        self._background_error: Broken | None = None
        """The first error from a ``Player.watch`` callback, or from a task or thread that the script started."""
        self._background: BackgroundErrors | None = None
        self._check: Callable[[], Awaitable[Checked]] | None = None
        if plan.private.game:
            self._shared.connect_hint = "Is --ws-path the path of the game's WebSocket?"
            self._shared.gives_up_at_reload = True

    async def _enter(self) -> bool:
        warnings.simplefilter("default", RuntimeWarning)
        warnings.showwarning = self._show_warning
        try:
            await self._join()
        except PlanError as error:
            self._pipe.send(error)
            return False
        return True

    def _begin(self, tasks: asyncio.TaskGroup, end: float) -> list[asyncio.Task[None]]:
        self._shared.load_has_begun = True
        self._shared.connect_hint = _ADDRESS_IS_RIGHT
        if not self._plan.runs_until_recovered:
            self._may_finish.set()
        if self._background_error:
            self._pipe.send(self._background_error)
        # Reset the counts, so that events delivered while joining can't mask a load that delivers none.
        del self._meter.counts["delivered"]
        del self._meter.counts["errors"]
        playing = tasks.create_task(self._play(tasks, end))
        tasks.create_task(self._report_until_done(playing, began=end - self._plan.duration))
        return [playing]

    async def _verify(self, command: Compare) -> Verdict:
        findings = await self._catch_up(command)
        assert self._background
        self._background.report_unretrieved()
        self._pipe.send(Hidden(findings.hidden))
        if self._check:
            self._pipe.send(await self._check())
        durable = any(log.durable for log in self._shared.logs.values())
        return Verdict(findings.counts, findings.examples, durable, self._meter.take())

    async def _leave(self) -> None:
        await asyncio.gather(*(device.close() for room in self._rooms for device in room.devices))

    def _on_background_error(self, error: BaseException) -> None:
        """Report the first error that the script raises outside ``join`` and ``play``.

        An error during the initial joins is held back until the load starts, so that the run still gets a verdict.
        """
        assert self._script
        if self._background_error:
            return
        self._background_error = Broken(self._script.traceback(error))
        if self._shared.load_has_begun:
            self._pipe.send(self._background_error)

    def _show_warning(
        self, message: Warning | str, category: type[Warning], filename: str, lineno: int, *rest: Any, **more: Any
    ) -> None:
        """Print a warning, or fail the run if the warning is about an unawaited ``Player`` call or script function.

        An unawaited call sends nothing, so the run would otherwise pass with less load than intended.
        """
        text = warnings.formatwarning(message, category, filename, lineno).rstrip()
        unawaited = re.match(r"coroutine '(.+)' was never awaited", str(message))
        if unawaited and self._is_missing_await(unawaited[1], filename):
            text += "\nPut 'await' before this call."
            self._pipe.send(Broken(text) if self._shared.load_has_begun else PlanError(text))
        else:
            print(text, file=sys.stderr)

    def _is_missing_await(self, function: str, filename: str) -> bool:
        if function.startswith("Player."):
            return True
        # Canceling a task also discards the coroutines that it was going to await, but outside the user's code.
        if self._script is None or not self._script.is_users(filename):
            return False
        return self._script.defines(function)

    async def _join(self) -> None:
        plan = self._plan
        assert plan.script
        script = self._script = Script(plan.script)
        self._background = BackgroundErrors(script, self._meter, self._on_background_error)
        self._background.install()
        if plan.private.game and self._number == 0 and (check := script.read_check()):
            self._check = lambda: run_check(script, check, MAX_WAIT_FACTOR * plan.patience)
        numbers = range(self._number, plan.total_rooms, plan.processes)
        self._rooms = [Room(plan, self._shared, script, number) for number in numbers]
        initial = [room for room in self._rooms if room.number < plan.initial_rooms]
        # Join the first room on its own, so that a faulty script leaves little data behind in the game.
        for rooms in (initial[:1], *batched(initial[1:], _JOIN_CONCURRENCY)):
            for error in await asyncio.gather(*(room.join() for room in rooms), return_exceptions=True):
                if error:
                    raise error
            self._pipe.send(Entered(len(rooms) * plan.players))

    async def _play(self, background: asyncio.TaskGroup, end: float) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for room in self._rooms:
                    tasks.create_task(self._play_in(background, room, end))
        except* ScriptError as errors:
            self._pipe.send(Broken(str(first_member(errors))))

    async def _play_in(self, background: asyncio.TaskGroup, room: Room, end: float) -> None:
        plan = self._plan
        if not await self._join_in_ramp_up(room.number, end, lambda: self._join_under_load(room)):
            return
        if not plan.stops_early(room.number):
            await room.play(end, self._may_finish)
            return
        may_finish = asyncio.Event()
        room_end = end - plan.duration + plan.end_of(room.number)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._allow_finish(room, room_end, may_finish))
            await room.play(room_end, may_finish)
        self._departures.append(background.create_task(self._depart(room)))
        # Keep the load open even if this was the process's last room, because its end cancels the departures.
        await asyncio.sleep(end - time.monotonic())
        await self._may_finish.wait()

    async def _allow_finish(self, room: Room, room_end: float, may_finish: asyncio.Event) -> None:
        """Let the room stop on time, or during an outage once its players have returned and played again.

        The other rooms play on after a fault too. A player needs a turn to act on what it missed, such as a result.
        """
        await asyncio.sleep(room_end - time.monotonic())
        deadline = time.monotonic() + self._plan.patience
        resumed_by = 0.0
        while (now := time.monotonic()) < deadline:
            if any(each.is_cut_off for each in self._connections([room])):
                resumed_by = now + _TURNS_AFTER_OUTAGE / self._plan.rate
            if now >= resumed_by:
                break
            await asyncio.sleep(DEPARTURE_POLL_SECONDS)
        may_finish.set()

    async def _depart(self, room: Room) -> None:
        """Disconnect the room's players once they have received everything that was sent to their channels."""
        await self._reconnect([room])
        connections = self._connections([room])
        memberships: defaultdict[str, list[Membership]] = defaultdict(list)
        for connection in connections:
            for channel, membership in connection.memberships.items():
                memberships[channel].append(membership)
        rows = await self._recorded_in(room.number, set(memberships))
        departures = [
            Departure(channel, self._shared.logs[channel], members, rows.get(channel, ()))
            for channel, members in memberships.items()
        ]
        # An event of a type that nobody has received is either hidden on purpose or still in flight. Wait to find out.
        assume_hidden_at = time.monotonic() + self._plan.patience
        while True:
            await asyncio.sleep(DEPARTURE_POLL_SECONDS)
            visible_types = self._types() if time.monotonic() > assume_hidden_at else None
            are_subscribed = all(each.is_subscribed for each in connections)
            if are_subscribed and all(each.is_complete(visible_types) for each in departures):
                break
        for departure in departures:
            departure.record()
        for device in room.devices:
            device.has_departed = True
        await asyncio.gather(*(device.close() for device in room.devices))

    async def _join_under_load(self, room: Room) -> None:
        try:
            await room.join()
        except (JoinError, UnreachableError):
            raise
        except PlanError as error:
            # Don't mistake a bug in the test script for the game's capacity limit.
            raise ScriptError(str(error)) from None
        connections = [device.connection for device in room.devices if device.connection]
        joined = ChannelsJoined(room.number, {name for each in connections for name in each.begin_load()})
        if self._plan.stages:
            # Don't play until the parent has marked the outbox, or the first events could pass for part of the join.
            await self._ask(room.number, joined)
        else:
            self._pipe.send(joined)

    async def _report_until_done(self, playing: asyncio.Task[None], began: float) -> None:
        is_over = False
        while not is_over:
            await asyncio.wait([playing], timeout=_REPORT_INTERVAL_SECONDS if self._plan.runs_until_recovered else None)
            is_over = playing.done()
            self._report_progress(began)
        assert self._background
        self._background.end_load()
        self._shared.load_is_over = True
        await self._cancel_departures()
        await self._reconnect(self._rooms)
        self._pipe.send(Played(set(self._shared.logs), self._types(), self._streams()))

    async def _reconnect(self, rooms: Sequence[Room]) -> None:
        """Bring back the disconnected players of rooms that have finished playing."""
        # Reconnect players whose last input got no reply. Only a new connection shows if the server still admits them.
        for room in rooms:
            for device in room.devices:
                if device.last_input_unanswered and device.connection:
                    await device.connection.drop()
        away = [each for each in self._connections(rooms) if each.is_returning]
        await asyncio.gather(*(each.connect() for each in away))

    def _report_progress(self, began: float) -> None:
        turns = self._shared.turns
        successes = {room.number: room.last_success for room in self._rooms if room.last_success is not None}
        open_turns = [each for room in self._rooms for each in room.open_turns]
        complete_until = min(open_turns, default=time.monotonic()) - began
        self._pipe.send(Progress(self._number, turns, successes, complete_until))
        turns.clear()

    def _connections(self, rooms: Sequence[Room] = ()) -> list[Connection]:
        """Return the connections that haven't been closed, in these rooms or by default in all of them.

        The end of the load can interrupt ``Player.enter`` between closing one connection and opening the next. Such a
        player must not count as stranded.
        """
        latest = (device.connection for room in rooms or self._rooms for device in room.devices)
        return [connection for connection in latest if connection and not connection.is_closed]

    def _inside(self) -> int:
        self._meter.counts["away after a cut"] = sum(connection.is_cut_off for connection in self._connections())
        return sum(connection.is_subscribed for connection in self._connections())

    def _types(self) -> set[str]:
        return {event.type for log in self._shared.logs.values() for event in log.events.values()}

    def _streams(self) -> set[str]:
        return {_stream_of(channel) for channel, log in self._shared.logs.items() if log.has_delivered}

    def _verifiers(self, command: Compare) -> Iterator[Verifier]:
        types = command.types | self._types()
        streams = command.streams | self._streams()
        for channel, log in self._shared.logs.items():
            rows = None if command.outbox is None else command.outbox.get(channel, ())
            # The game's render callback may hide some event types, but nobody subscribes players to a stream that is
            # entirely hidden. If a stream delivered nothing, expect every type recorded during the load.
            visible_types = (
                types if _stream_of(channel) in streams else {row.type for row in rows or () if row.during_load}
            )
            yield Verifier(channel, log, rows, visible_types, command.in_doubt)

    async def _catch_up(self, command: Compare) -> Findings:
        """Verify repeatedly until no player or event is missing, progress stalls for ``patience``, or time runs out."""
        # Events caused by the last inputs may still be in flight, and so may duplicates.
        await asyncio.sleep(0.5)
        verifiers = list(self._verifiers(command))
        patience = self._plan.patience
        began = progress_at = time.monotonic()
        min_outstanding = None
        while True:
            findings = Findings()
            for verifier in verifiers:
                verifier.add_to(findings)
            findings.counts["stranded"] = len(self._connections()) - self._inside()
            returning = sum(each.is_returning for each in self._connections())
            outstanding = findings.counts["lost"] + returning
            now = time.monotonic()
            if min_outstanding is None or outstanding < min_outstanding:
                min_outstanding = outstanding
                progress_at = now
            if not outstanding or now > min(progress_at + patience, began + MAX_WAIT_FACTOR * patience):
                findings.counts["still_arriving"] = int(bool(outstanding) and now <= progress_at + patience)
                return findings
            await asyncio.sleep(0.5)
