"""Run a load test in which players send taps while transactions record events in their rooms."""

from __future__ import annotations

import contextlib
import dataclasses
import time

from zzol_relay.loadtest.dead_letters import counting_dead_letters
from zzol_relay.loadtest.deployment import private_deployment
from zzol_relay.loadtest.plan import LoadPlan, redact_url
from zzol_relay.loadtest.player_group import MAX_WAIT_FACTOR, RoomJoined, RoomReply, RoomStopped
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.runner import Load, Scenario, Watcher, check_open_files, start_players
from zzol_relay.loadtest.tally import Sent
from zzol_relay.loadtest.taps.first_try import first_try
from zzol_relay.loadtest.taps.player_group import LoadOver, run_group
from zzol_relay.loadtest.taps.room_writer import RoomWriter


def run(plan: LoadPlan, watcher: Watcher | None = None) -> Result:
    """Run the load test, starting a private deployment if the plan has no targets.

    The first Ctrl-C stops the load early, and a second aborts the run. Raises ``PlanError``, ``EmbeddedServiceError``
    or a database error.
    """
    watcher = watcher or Watcher()
    plan = dataclasses.replace(plan, processes=min(plan.processes, plan.rooms))
    check_open_files(plan)
    with contextlib.ExitStack() as exits:
        deployment, where = None, ", ".join(map(redact_url, plan.targets))
        if not plan.targets:
            watcher.say("Starting a temporary deployment.")
            deployment = exits.enter_context(private_deployment(plan))
            plan, where = deployment.plan, deployment.description
        writer = exits.enter_context(RoomWriter(plan, plan.settings)) if plan.settings and plan.transactions else None
        plan, notes = first_try(plan, writer)
        if writer:
            writer.plan = plan
        result = Result(plan, where, notes=notes)
        if writer is not None:
            result.recording = "procedure" if writer.uses_procedure else "library"
        for line in (result.description, *notes):
            watcher.say(line)
        exits.enter_context(counting_dead_letters(result, lambda channel: channel.startswith(plan.prefix)))
        groups = exits.enter_context(start_players(plan, run_group, watcher, timeout=plan.patience))
        Load(result, groups, watcher, Taps(result, writer), deployment).run()
        return result


class Taps(Scenario):
    """The tap scenario. ``writer`` commits events while the players tap, and deliveries are verified against both."""

    def __init__(self, result: Result, writer: RoomWriter | None) -> None:
        self._result = result
        self._plan = result.plan
        self._writer = writer
        self._stopped_rooms: set[int] = set()
        """The rooms whose ``RoomStopped`` hasn't been answered yet."""

    def play(self, load: Load) -> None:
        writer = self._writer
        if writer:
            writer.start(load.began)
        load.wait_until(lambda: time.monotonic() >= load.began + self._result.seconds)
        if writer:
            load.wait_until(lambda: not writer.running)

    def verify(self, load: Load) -> None:
        writer = self._writer
        outbox_until = self._wait_for_outbox(load, writer) if writer else None
        command = LoadOver(writer.sent if writer else {}, self._result.in_doubt(load.began), outbox_until)
        for_the_outbox = max(0.0, outbox_until - time.monotonic()) if outbox_until else 0.0
        load.collect_verdicts(command, within=for_the_outbox + MAX_WAIT_FACTOR * self._plan.patience)

    def on_poll(self, load: Load) -> None:
        if self._writer:
            self._result.add(int(time.monotonic() - load.began), self._writer.take())
        for room in list(self._stopped_rooms):
            if self._writer and not self._writer.stop_in(room):
                continue
            self._stopped_rooms.remove(room)
            recorded = self._writer.sent[room] if self._writer else Sent()
            load.send_command(RoomReply(room, recorded))

    def on_message(self, load: Load, message: object) -> None:
        if self._writer and isinstance(message, RoomJoined):
            self._writer.joined_rooms.add(message.room)
        if isinstance(message, RoomStopped):
            self._stopped_rooms.add(message.room)

    def on_stop(self) -> None:
        if self._writer:
            self._writer.stop()

    def _wait_for_outbox(self, load: Load, writer: RoomWriter) -> float | None:
        """Wait for the outbox to drain.

        After a crash, a stale claim can delay events for longer than the player timeout. If the outbox can't be read,
        the players have to do the waiting instead, so return their deadline. Otherwise return None.
        """
        deadline = time.monotonic() + MAX_WAIT_FACTOR * self._plan.patience
        while (waiting := writer.waiting()) not in ({}, "refused") and time.monotonic() < deadline:
            load.pause(0.25)
        if isinstance(waiting, str):
            return deadline
        self._result.verdict["stuck"] = sum(waiting.values())
        writer.mark_uncertain(waiting)
        return None
