"""Run the test script for one room's players (virtual users), and classify the outcome of each turn.

- A *turn* is one call to the script's ``play``. A *seat* is a player's index within its room.
- An *input* is a player's HTTP request, publish or RPC. A *move* is an input that may change state, meaning any input
  except GET or HEAD. A *send* gets no reply, so it counts as neither.
- A turn is *broken* by a server error, a timeout or a lost connection. A refusal under the game's rules doesn't break a
  turn, and neither does ``SentAwayError`` (the server kicked the player).

A ``Device`` is a player's client state, and ``plan.patience`` is the player timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from zzol_relay.base.background.user_code import containing_cancellations, raise_if_cancelled, run_owned
from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.errors import JoinError, PlanError, UnreachableError
from zzol_relay.loadtest.game.browser import Browser
from zzol_relay.loadtest.game.outages import LONG_DISCONNECTION, LONG_DISCONNECTION_SECONDS, SILENCE
from zzol_relay.loadtest.game.player import Device, Player, timed_step
from zzol_relay.loadtest.game.schedule import Schedule
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.game.shared import (
    SentAwayError,
    ServerError,
    Shared,
    Turn,
    UnansweredError,
    is_error,
    is_refusal,
)
from zzol_relay.loadtest.game.turn_tasks import tracking_tasks
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.player_group import MAX_WAIT_FACTOR
from zzol_relay.loadtest.sdk import ERRORS_IF_UNCAUGHT
from zzol_relay.loadtest.turns import Outcome, count_turns

_POLL_INTERVAL_SECONDS = 0.05


class ScriptError(Exception):
    """The test script raised an unexpected error or hung during the load. The message is the script's traceback."""


class Room:
    def __init__(self, plan: LoadPlan, shared: Shared, script: Script, number: int) -> None:
        self.number = number
        self.last_success: float | None = None
        """When the latest successful turn began, in seconds into the load. Success requires an accepted move."""
        self._plan = plan
        self._shared = shared
        self._meter = shared.meter
        self._turns = shared.turns
        self._script = script
        self._turn_began: dict[int, float] = {}
        """The start time of each seat's current turn."""
        self._has_script_error = False
        self._load_began = math.inf
        self._planned_until = math.inf
        """When the load ends. Later turns don't count as planned; they only help the turns in progress to finish."""
        self.devices: list[Device] = []
        self._players: list[Player] = []
        common: dict[str, Any] = {}
        for seat in range(plan.players):
            target = plan.targets[(number + seat) % len(plan.targets)]
            device = Device(target, Browser(target, plan.patience), number=number * plan.players + seat)
            self.devices.append(device)
            self._players.append(Player(shared, device, plan.user(number, seat), seat, common))

    async def join(self) -> None:
        """Join the players one at a time. Raises ``PlanError``."""
        await run_owned(self._join)

    async def _join(self) -> None:
        for player, device in zip(self._players, self.devices, strict=True):
            device.is_joining = True
            try:
                await self._call("join", self._script.join, player, device)
            except (Exception, SystemExit) as error:
                kind = UnreachableError if isinstance(error, ConnectionError) else _kind_of_join_error(error)
                raise kind(f"{player.name} could not join:\n{self._script.traceback(error)}") from None
            device.is_joining = False
            if device.connection is None:
                raise PlanError(f"join() of {self._script.path} must call 'await player.enter(channel, token)'.")

    @property
    def open_turns(self) -> list[float]:
        """The start times of the turns in progress."""
        return list(self._turn_began.values())

    async def play(self, end: float, may_finish: asyncio.Event) -> None:
        """Play until ``end`` has passed and ``may_finish`` is set.

        Because a turn may be waiting for another player's move, everyone keeps playing until the turns that started
        before the end have finished. Raises ``ScriptError`` inside an exception group.
        """
        self._planned_until = end
        self._load_began = end - self._plan.end_of(self.number)
        for device in self.devices:
            device.has_begun_load = True
        async with asyncio.TaskGroup() as tasks:
            player_tasks = [
                tasks.create_task(run_owned(functools.partial(self._keep_playing, player, device, end)))
                for player, device in zip(self._players, self.devices, strict=True)
            ]
            with self._measuring_outages(self._load_began):
                await asyncio.sleep(end - time.monotonic())
                if not may_finish.is_set():
                    self._planned_until = math.inf
                    await may_finish.wait()
                    self._planned_until = time.monotonic()
            # This loop terminates because every turn has a time limit. After a script error, the task group ends it:
            # canceling the players now could discard that error.
            while self._has_script_error or any(began < self._planned_until for began in self.open_turns):
                await asyncio.sleep(_POLL_INTERVAL_SECONDS)
            for seat in player_tasks:
                seat.cancel()

    @contextlib.contextmanager
    def _measuring_outages(self, load_began: float) -> Iterator[None]:
        """Measure outages from the end of the ramp-up until the block exits, even if the load is stopped early."""
        since = max(time.monotonic(), load_began + self._plan.measured_from)
        for device in self.devices:
            device.outages.measure_from(since)
        try:
            yield
        finally:
            now = time.monotonic()
            if now > since:
                self._record_outages(now)

    def _record_outages(self, now: float) -> None:
        for device in self.devices:
            self._meter.took[SILENCE].add(device.outages.silence.longest(now))
            disconnected = device.outages.disconnection.longest(now)
            if disconnected >= LONG_DISCONNECTION_SECONDS:
                self._meter.took[LONG_DISCONNECTION].add(disconnected)

    async def _keep_playing(self, player: Player, device: Device, end: float) -> None:
        """Run a player's turns and simulated disconnects.

        Disconnects only happen between turns, so they never interrupt the player's own inputs.
        """
        interval = 1 / self._plan.rate
        has_turns = player.seat < self._plan.publishers
        first = time.monotonic() + random.random() * interval if has_turns else math.inf
        schedule = Schedule(first, interval)
        drop_at = self._next_drop(end)
        try:
            while (due := min(schedule.due, drop_at)) < math.inf:
                await asyncio.sleep(due - time.monotonic())
                if due == drop_at:
                    await _drop_out(device, schedule)
                    drop_at = self._next_drop(end)
                    continue
                with tracking_tasks() as ending:
                    outcome = await self._turn(player, device, self._load_began)
                ending.was_refused = device.last_move_was_refused
                if due < self._planned_until:
                    count_turns(self._meter, outcome)
                self._advance(schedule)
                raise_if_cancelled()
        finally:
            # Count the missed turns if the load ends while the player is still waiting, for example to reconnect.
            if schedule.due < time.monotonic():
                self._advance(schedule)

    def _advance(self, schedule: Schedule) -> None:
        missed = schedule.advance(time.monotonic(), self._planned_until)
        count_turns(self._meter, "not_begun", missed)

    def _next_drop(self, end: float) -> float:
        if not self._plan.drops:
            return math.inf
        due = time.monotonic() + random.expovariate(self._plan.drops / 60)
        return due if due < end else math.inf

    async def _turn(self, player: Player, device: Device, load_began: float) -> Outcome:
        began = self._turn_began[player.seat] = time.monotonic()
        device.has_waited = False
        device.has_called_send = False
        device.last_input_failed = False
        device.has_tried_to_move = False
        device.last_move_failed = False
        device.last_move_was_refused = False
        device.has_moved = False
        device.was_refused = False
        device.counted_errors.clear()
        if device.connection and device.connection.is_subscribed:
            device.outages.losses.reset()
        device.cancelled_inputs = 0
        device.cancelled_steps.clear()
        uncaught: list[BaseException] = []
        cause = None
        try:
            await self._call("play", self._script.play, player, device)
        except (Exception, SystemExit) as error:
            uncaught = _flattened(error)
            cause = _cause_among(uncaught)
            if not isinstance(cause, RefusedError | ConnectionError | TimeoutError):
                self._has_script_error = True
                raise ScriptError(self._script.traceback(error)) from None
            text = f"{self._script.location(cause)}: {str(cause) or type(cause).__name__}"
            self._meter.record_error(text, is_refusal=is_refusal(cause))
        finally:
            del self._turn_began[player.seat]
        new_errors = self._count_errors(device, cause, uncaught, began)
        # In a turn-based game, most calls to play() send nothing. Including them would mask the moves that fail.
        is_idle = cause is None and not device.has_waited and not device.has_called_send
        if is_idle:
            return "ok"
        # A script that catches RefusedError also swallows ServerError, so check the recorded outcomes too.
        has_caught_failure = cause is None and (device.last_input_failed or device.last_move_failed)
        has_raised_failure = isinstance(cause, ServerError | ConnectionError | TimeoutError)
        turn = Turn(
            began=int(began - load_began),
            ended=int(time.monotonic() - load_began),
            broken=has_caught_failure or (has_raised_failure and not isinstance(cause, SentAwayError)),
            unanswered=isinstance(cause, UnansweredError),
            refused=isinstance(cause, RefusedError),
            is_move=device.has_tried_to_move,
            room=self.number,
            only_sends=device.has_called_send and not device.has_waited,
        )
        self._turns[turn] += 1
        if cause is None and device.has_moved and not turn.broken:
            self.last_success = max(self.last_success or 0.0, began - load_began)
        if new_errors or device.counted_errors:
            return "errors"
        return "refused" if turn.refused or device.was_refused else "ok"

    def _count_errors(
        self, device: Device, cause: BaseException | None, uncaught: list[BaseException], began: float
    ) -> int:
        """Count the turn's errors that ``Player`` hasn't already counted, and return how many there were."""
        # Canceled inputs count as timeouts, unless a different error ended the turn and made a TaskGroup cancel them.
        timeouts = device.cancelled_inputs if cause is None or isinstance(cause, TimeoutError) else 0
        is_new_error = False
        if cause is not None and is_error(cause) and cause not in device.counted_errors:
            is_new_error = device.is_new_error(cause)
            device.counted_errors.append(cause)
        errors = max(timeouts, is_new_error)
        errors += sum(isinstance(each, RefusedError) and each.code in ERRORS_IF_UNCAUGHT for each in uncaught)
        self._meter.count_outcome("timed out", began, timeouts)
        self._meter.count_outcome("errors", began, errors)
        return errors

    async def _call(
        self, name: str, function: Callable[[Player], Awaitable[object]], player: Player, device: Device
    ) -> None:
        """Run a script function as a timed step, with a time limit."""
        seconds = MAX_WAIT_FACTOR * self._plan.patience
        limit = asyncio.timeout(seconds)
        with timed_step(self._shared, device, name):
            try:
                with containing_cancellations(limit):
                    async with limit:
                        await function(player)
            except TimeoutError as error:
                if not limit.expired():
                    raise
                endless = RuntimeError(
                    f"{name}() did not finish within {seconds:g} s. Make it return sooner, or raise --patience."
                )
                # Use the cancellation's traceback, which shows the line where the script was waiting.
                cancellation = error.__context__ or error
                raise endless.with_traceback(cancellation.__traceback__) from None


def _kind_of_join_error(error: BaseException) -> type[PlanError]:
    """Classify a join error: a refusal or timeout may be the game's capacity limit; anything else is a script bug."""
    return JoinError if isinstance(_cause_among(_flattened(error)), RefusedError | TimeoutError) else PlanError


def _cause_among(errors: list[BaseException]) -> BaseException:
    """Return the exception that decides the outcome, which is the first unless that would hide a bug.

    A later timeout never decides, because the first exception can explain it: the event of a refused move never comes.
    """
    for error in errors:
        if not isinstance(error, RefusedError | ConnectionError | TimeoutError):
            return error
    if isinstance(errors[0], RefusedError):
        return next((error for error in errors if isinstance(error, ServerError)), errors[0])
    return errors[0]


def _flattened(error: BaseException) -> list[BaseException]:
    """Unwrap exception groups, because the script may use a ``TaskGroup``."""
    if isinstance(error, BaseExceptionGroup):
        return [each for inner in error.exceptions for each in _flattened(inner)]
    return [error]


async def _drop_out(device: Device, schedule: Schedule) -> None:
    connection = device.connection
    if connection and connection.is_subscribed:
        with connection.simulating_drop():
            await connection.drop()
            seconds = random.uniform(0.1, 0.5)
            schedule.pause(time.monotonic(), seconds)
            await asyncio.sleep(seconds)
            await connection.connect()
