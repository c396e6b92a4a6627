"""Run a load test with scripted players against a private deployment of the user's game."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections import Counter

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.errors import RelayError
from zzol_relay.loadtest.game.check import Checked
from zzol_relay.loadtest.game.player_group import Progress
from zzol_relay.loadtest.game.private.backlog import GameBacklog
from zzol_relay.loadtest.game.private.deployment import private_game
from zzol_relay.loadtest.game.private.result import PrivateGameResult
from zzol_relay.loadtest.game.private.variables import USE_THE_VARIABLES
from zzol_relay.loadtest.game.script import require_file
from zzol_relay.loadtest.game.session import Game, start_scripted_players
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.player_group import FINISH, MAX_WAIT_FACTOR
from zzol_relay.loadtest.runner import Load, Watcher, check_open_files
from zzol_relay.loadtest.sql.recorded import RecordedEvents

_WARNING = (
    f"Starting a temporary database and Redis. Your commands {USE_THE_VARIABLES}. A command that gets its addresses"
    " elsewhere will modify your real data."
)
_PLAYING_ON = "Continuing the load until the game has recovered from the last fault."
_TIMEOUT_FACTOR = 3
"""How many player timeouts to wait for the game to recover.

A turn delayed by a fault and the turn after it may each take a full timeout.
"""
_POLL_INTERVAL_SECONDS = 0.25
_RECENT_FRACTION = 0.1
"""The final fraction of the drain timeout in which events count as recent. This equals one player timeout."""


def run(plan: LoadPlan, watcher: Watcher) -> PrivateGameResult:
    """Run the load test.

    The first Ctrl-C stops the load early, and a second aborts the run. Raises ``PlanError`` or
    ``EmbeddedServiceError``.
    """
    assert plan.script
    # Don't load the script here. It may import the game, and only the player processes have the private addresses.
    require_file(plan.script)
    plan = dataclasses.replace(plan, processes=min(plan.processes, plan.rooms))
    check_open_files(plan)
    watcher.say(_WARNING)
    with contextlib.ExitStack() as exits:
        deployment, database, backlog = exits.enter_context(private_game(plan, watcher.say))
        outbox = RecordedEvents(database)
        result = PrivateGameResult(deployment.plan, deployment.description)
        watcher.say(result.description)
        groups = exits.enter_context(start_scripted_players(deployment.plan, watcher))
        outbox.begin_load()
        Load(result, groups, watcher, _GameWithFaults(result, outbox, backlog), deployment).run()
        if not result.exact:
            # Save the log tails now, because the logs are deleted with the deployment.
            result.notes += deployment.log_tails()
        return result


class _GameWithFaults(Game):
    """The scenario for a private deployment.

    Because nobody else uses the deployment, its backlog must drain and the game's invariants must hold.
    """

    _result: PrivateGameResult

    def __init__(self, result: PrivateGameResult, outbox: RecordedEvents, backlog: GameBacklog) -> None:
        super().__init__(result, outbox)
        self._backlog = backlog
        # Allow for check(), which has the same time limit as a turn.
        self._overtime += MAX_WAIT_FACTOR * result.plan.patience
        self._complete_until = dict.fromkeys(range(result.plan.processes), 0.0)
        """``Progress.complete_until`` of each process."""
        self._is_playing_on = result.plan.runs_until_recovered

    def play(self, load: Load) -> None:
        if self._is_playing_on:
            self._play_on(load)
            self._is_playing_on = False
            load.send_command(FINISH)
        super().play(load)

    def verify(self, load: Load) -> None:
        result = self._result
        self._wait_until_drained(load)
        super().verify(load)
        if result.leftovers:
            result.verdict["stuck"] = result.leftovers.unpublished
            result.verdict["unhandled"] = result.leftovers.unhandled.total()
            result.verdict["dead_letters"] = result.leftovers.dead_letters

    def on_poll(self, load: Load) -> None:
        super().on_poll(load)
        is_overtime = load.elapsed > self._plan.duration + _POLL_INTERVAL_SECONDS
        if self._is_playing_on and is_overtime and not load.is_stopped:
            self._result.seconds = load.elapsed

    def on_message(self, load: Load, message: object) -> None:
        if isinstance(message, Progress):
            self._result.last_successes |= message.last_successes
            self._complete_until[message.process] = message.complete_until
        if isinstance(message, Checked):
            self._result.checked = message
            self._result.traceback = self._result.traceback or message.traceback
        else:
            super().on_message(load, message)

    def _play_on(self, load: Load) -> None:
        """Wait for the planned duration and the faults to end, and then until the game recovers or time runs out."""
        result = self._result
        load.wait_for_faults()
        load.wait_until(lambda: load.is_stopped or load.elapsed >= self._plan.duration)
        limit = result.calm_from + _TIMEOUT_FACTOR * self._plan.patience

        def is_over() -> bool:
            # Give up if there are problems, because nobody can play on a server that failed to restart.
            has_no_chance = load.is_stopped or bool(result.problems) or load.elapsed > limit
            return has_no_chance or result.works_again(complete_until=min(self._complete_until.values()))

        if not is_over():
            load.say(_PLAYING_ON)
            load.wait_until(is_over)

    def _wait_for_outbox(self, load: Load, outbox: RecordedEvents, channels: set[str]) -> None:
        """Do nothing: ``_wait_until_drained`` has already waited for the outbox."""

    def _wait_until_drained(self, load: Load) -> None:
        """Poll until the backlog has drained.

        Two consecutive polls must find no work, because one poll can miss an event that is moving from the outbox to a
        consumer.
        """
        seconds = MAX_WAIT_FACTOR * self._plan.patience
        deadline = time.monotonic() + seconds
        was_idle = False
        while True:
            problem = self._sample_backlog()
            is_idle = not problem and not (self._result.leftovers and self._result.leftovers.has_work)
            if is_idle and was_idle:
                return
            if time.monotonic() > deadline:
                if problem:
                    self._result.problems.append(problem)
                else:
                    self._ignore_timer_backlog(within=_RECENT_FRACTION * seconds)
                return
            was_idle = is_idle
            load.pause(_POLL_INTERVAL_SECONDS)

    def _ignore_timer_backlog(self, within: float) -> None:
        """Ignore a backlog of recent timer events.

        A game that ticks several times per second always has an event in flight.
        """
        result = self._result
        leftovers = result.leftovers
        if leftovers and leftovers.is_only_from_timers(within):
            result.leftovers = dataclasses.replace(leftovers, unpublished=0, unhandled=Counter())
            result.never_went_idle = True

    def _sample_backlog(self) -> str:
        """Sample the backlog. Return an error message instead of raising, because faults break our connections too."""
        try:
            self._result.leftovers = self._backlog.leftovers()
        except (SQLAlchemyError, RelayError) as error:
            return f"The test couldn't read the final backlog from the temporary servers: {format_error(error)}"
        return ""
