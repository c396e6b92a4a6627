"""Run a load test with scripted players."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Mapping, Sequence

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.errors import RelayError
from zzol_relay.loadtest.dead_letters import counting_dead_letters
from zzol_relay.loadtest.game.player_group import Broken, ChannelsJoined, Compare, Hidden, Played, Progress, run_group
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.plan import LoadPlan, redact_url
from zzol_relay.loadtest.player_group import DEPARTURE_POLL_SECONDS, MAX_WAIT_FACTOR, RoomReply, RoomStopped
from zzol_relay.loadtest.processes import Processes
from zzol_relay.loadtest.runner import NO_ANSWER, Load, Scenario, Watcher, check_open_files, start_players
from zzol_relay.loadtest.sql.recorded import PublishedRow, RecordedEvents


def run(plan: LoadPlan, watcher: Watcher) -> GameResult:
    """Run the load test.

    The first Ctrl-C stops the load early, and a second aborts the run. Raises ``PlanError`` or a database error.
    """
    assert plan.script
    # Load the script now to report any errors before starting the processes.
    Script(plan.script)
    plan = dataclasses.replace(plan, processes=min(plan.processes, plan.rooms))
    check_open_files(plan)
    with contextlib.ExitStack() as exits:
        outbox = None
        if plan.settings:
            database = Database(plan.settings.database_url, plan.settings)
            exits.callback(database.engine.dispose)
            outbox = RecordedEvents(database)
        result = GameResult(plan, ", ".join(map(redact_url, plan.targets)))
        watcher.say(result.description)
        game = Game(result, outbox)
        exits.enter_context(counting_dead_letters(result, game.has_used))
        groups = exits.enter_context(start_scripted_players(plan, watcher))
        if outbox:
            outbox.begin_load()
        Load(result, groups, watcher, game).run()
        return result


def start_scripted_players(plan: LoadPlan, watcher: Watcher) -> contextlib.AbstractContextManager[Processes]:
    """Start the player processes. The players of a room join serially, and each may use its whole timeout."""
    return start_players(plan, run_group, watcher, timeout=MAX_WAIT_FACTOR * plan.patience * plan.players)


class Game(Scenario):
    """The scenario for scripted players, which lasts until their final turn has ended.

    Deliveries are also verified against ``outbox``, if it is given.
    """

    def __init__(self, result: GameResult, outbox: RecordedEvents | None) -> None:
        plan = result.plan
        self.report_timeout = plan.patience
        self.no_answer = f"{NO_ANSWER}. Does {plan.script} block, as with time.sleep(), or catch CancelledError?"
        self._result = result
        self._plan = plan
        self._outbox = outbox
        self._played: list[Played] = []
        self._stopped_rooms: dict[int, RoomStopped] = {}
        """The messages that haven't been answered yet, by room."""
        self._last_row_ids: dict[int, int] = {}
        """The outbox's last row ID when each room stopped. Ignoring later rows lets a game with timers ramp down."""
        self._next_answer_at = 0.0
        # The last turn may use its whole timeout, and then a player may have to reconnect.
        self._overtime = (MAX_WAIT_FACTOR + 1) * plan.patience

    def has_used(self, channel: str) -> bool:
        """Return whether a player was in the channel. A hub may let players name it without its stream."""
        names = {channel, channel.partition(":")[2]}
        return any(not names.isdisjoint(each.channels) for each in self._played)

    def play(self, load: Load) -> None:
        plan = self._plan
        load.wait_until(lambda: len(self._played) == plan.processes, within=plan.duration + self._overtime)

    def verify(self, load: Load) -> None:
        channels = {channel for each in self._played for channel in each.channels}
        types = {type_ for each in self._played for type_ in each.types}
        streams = {stream for each in self._played for stream in each.streams}
        command = Compare(self._read_outbox(load, channels), types, streams, self._result.in_doubt(load.began))
        load.collect_verdicts(command, within=self._overtime)
        result = self._result
        result.without_stream = sum(":" not in channel for channel in channels)
        result.verdict["unanswered"] = sum(count for turn, count in result.calm_turns.items() if turn.unanswered)

    def on_poll(self, load: Load) -> None:
        if not self._stopped_rooms or load.elapsed < self._next_answer_at:
            return
        # If a fault has taken the database down, the rooms stay connected until a later attempt succeeds.
        with contextlib.suppress(SQLAlchemyError, RelayError):
            for stopped in list(self._stopped_rooms.values()):
                self._answer_if_published(load, stopped)
        self._next_answer_at = load.elapsed + DEPARTURE_POLL_SECONDS

    def _answer_if_published(self, load: Load, stopped: RoomStopped) -> None:
        """Send a stopped room its outbox rows, unless some of them are still waiting to be published."""
        published: Mapping[str, Sequence[PublishedRow]] = {}
        if self._outbox:
            if stopped.room not in self._last_row_ids:
                self._last_row_ids[stopped.room] = self._outbox.last_id()
            found = self._outbox.read(stopped.channels, until_id=self._last_row_ids[stopped.room])
            if found.waiting:
                return
            published = found.published
        del self._stopped_rooms[stopped.room]
        load.send_command(RoomReply(stopped.room, published))

    def on_message(self, load: Load, message: object) -> None:
        match message:
            case Broken() if not self._result.traceback:
                self._result.traceback = message.traceback
                load.stop()
            case ChannelsJoined():
                if self._outbox:
                    with contextlib.suppress(SQLAlchemyError, RelayError):
                        self._outbox.begin_load_in(message.channels)
                if self._plan.stages:
                    load.send_command(RoomReply(message.room))
            case RoomStopped():
                self._stopped_rooms[message.room] = message
            case Progress():
                self._result.turns.update(message.turns)
            case Played():
                self._played.append(message)
                if len(self._played) == self._plan.processes:
                    self._stopped_rooms.clear()
            case Hidden():
                self._result.hidden += message.counts

    def _read_outbox(self, load: Load, channels: set[str]) -> Mapping[str, Sequence[PublishedRow]] | None:
        """Wait for these channels' events to be published and return them, or None if the outbox can't be used."""
        if self._outbox is None:
            return None
        try:
            self._outbox.end_load()
            self._wait_for_outbox(load, self._outbox, channels)
            found = self._outbox.read(channels)
        except (SQLAlchemyError, RelayError) as error:
            self._result.outbox_unknown = f"The outbox could not be read at the end ({format_error(error)})."
            return None
        self._result.verdict["stuck"] = found.waiting + found.dead
        if not (found.published or found.waiting or found.dead):
            self._result.outbox_unknown = "The outbox has no new events for these channels. Is it the game's database?"
            return None
        self._result.outbox_unknown = ""
        return found.published

    def _wait_for_outbox(self, load: Load, outbox: RecordedEvents, channels: set[str]) -> None:
        deadline = time.monotonic() + MAX_WAIT_FACTOR * self._plan.patience
        while outbox.read(channels).waiting and time.monotonic() < deadline:
            load.pause(0.5)
