"""An operation counts in the stage in which it began. No server is needed."""

import dataclasses
import time
from unittest.mock import AsyncMock, Mock

import pytest

from tests.loadtest.measurements import meter_with, staged
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.room import Room
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.sdk import PlayerError
from zzol_relay.loadtest.taps.player import Player

pytestmark = pytest.mark.load

PLAN = dataclasses.replace(staged("1s:2 2s:2 2s:1", "p95<500ms", "errors<1%"), targets=("ws://127.0.0.1:1/ws",))


def in_the_plateau(meter):
    meter.load_began = time.monotonic() - 1
    return meter


def errors_of(result):
    return [stage["errors"] for stage in result.as_json()["stages"]]


@pytest.mark.parametrize("finishes_after_the_load", [False, True])
@pytest.mark.parametrize("failure", ["input", "wait"])
async def test_a_turn_counts_in_the_stage_in_which_it_began(monkeypatch, failure, finishes_after_the_load):
    async def play(player):
        await player.publish("move")
        if failure == "wait":
            await player.wait_for("moved")

    monkeypatch.setattr("zzol_relay.loadtest.game.room.Browser", Mock())
    shared = Shared(5, None, load_has_begun=True)
    in_the_plateau(shared.meter)
    room = Room(PLAN, shared, Mock(play=play), 0)
    connection = room.devices[0].connection = Mock(publish=AsyncMock(), wait_for=AsyncMock())
    await room._turn(room._players[0], room.devices[0], 0.0)
    connection.wait_for.side_effect = TimeoutError
    connection.publish.side_effect = ConnectionError if failure == "input" else None
    await room._turn(room._players[0], room.devices[0], 0.0)
    result = GameResult(PLAN, "here", whole_seconds=5)
    if finishes_after_the_load:
        result.add_rest(shared.meter.take())
    else:
        result.add(4, shared.meter.take())
        assert result.timeline[4].counts["errors"] == 1
    assert [list(stage.latencies) for stage in result.stages] == [[], ["play"], []]
    assert [stage.meter.error_percent for stage in result.stages] == [None, 50, None]
    assert [stage.threshold_outcome for stage in result.stages] == ["-", "missed", "-"]
    assert result.total.counts["errors"] == 1


async def test_a_tap_counts_in_the_stage_in_which_it_was_sent(monkeypatch):
    monkeypatch.setattr(Player, "_send", AsyncMock(side_effect=PlayerError("publish: timeout")))
    meter = in_the_plateau(Meter())
    player = Player(PLAN, 0, 0, meter, None)
    await player.tap()
    await player.on_publication(Mock(pub=Mock(data={"seat": 0, "number": 0, "sent": time.monotonic()})))
    result = Result(PLAN, "here", whole_seconds=5)
    result.add(4, meter.take())
    assert errors_of(result) == [0, 1, 0]
    assert [list(stage.latencies) for stage in result.stages] == [[], ["tap"], []]


def test_what_begins_after_the_planned_end_counts_in_the_last_stage():
    result = Result(PLAN, "here", whole_seconds=7)
    result.add(6, meter_with({}, errors=1))
    result.add_rest(meter_with({}, errors=1))
    assert errors_of(result) == [0, 0, 2]
