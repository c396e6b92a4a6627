"""The report shows refusals apart from its errors, while the JSON output includes both. No server is needed."""

import re
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.loadtest.measurements import plan_with
from zzol_relay.hub import RefusedError
from zzol_relay.loadtest.game.player import Device, Player
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.room import Room
from zzol_relay.loadtest.game.shared import ServerError, Shared
from zzol_relay.loadtest.page import render
from zzol_relay.loadtest.sdk import PlayerError
from zzol_relay.loadtest.terminal import print_result

pytestmark = pytest.mark.load


@pytest.fixture
async def result():
    """The result of six turns: one succeeds, three are refused by the game's rules, and two have errors."""

    async def play(player):
        with player.step("move"):
            await player.publish("move")

    plan = plan_with(targets=("ws://127.0.0.1/ws",), script=Path("players.py"))
    shared = Shared(50, None, load_has_begun=True)
    room = Room(plan, shared, Mock(play=play, location=lambda error: "players.py:3"), 0)
    answers = [None, *[RefusedError("not your turn", 409)] * 3, ServerError("a bug", 100), RefusedError("slow", 429)]
    room.devices[0].connection = Mock(publish=AsyncMock(side_effect=answers), close=AsyncMock())
    for _ in answers:
        await room._turn(room._players[0], room.devices[0], load_began=0)
    for device in room.devices:
        await device.close()
    result = GameResult(plan, "here")
    result.add(0, shared.meter.take())
    return result


async def test_the_terminal_shows_refusals_apart_from_errors(result, capsys):
    print_result(result, stderr=False)
    out = capsys.readouterr().out
    assert re.search(r"failed +refused\n", out)
    assert re.search(r"\nmove .* 2 +3\n", out)
    assert re.findall(r"\n(\w+) +(\d) × players.py:3", out) == [("errors", "1"), ("errors", "1"), ("refusals", "3")]
    assert "4 refused, 1 with an internal error" in out


async def test_the_page_shows_refusals_apart_from_errors(result):
    page = render(result)
    assert 'class="bad">2</td><td data-label="refused">3</td>' in page
    assert "<td>refusals</td><td>3 × players.py:3: not your turn" in page
    assert page.count("not your turn") == 1


async def test_the_json_output_includes_refusals_in_its_totals(result):
    found = result.as_json()
    assert found["steps"]["move"]["failed"] == 5
    assert found["errors"]["players.py:3: not your turn"] == 3
    assert found["inputs"]["refused"] == 5


@pytest.mark.parametrize(("code", "kind"), [(100, ServerError), (103, RefusedError)])
@pytest.mark.parametrize("is_whole_connection", [True, False])
async def test_an_internal_error_on_entering_is_no_refusal(code, kind, is_whole_connection, monkeypatch):
    async def connect():
        if is_whole_connection:
            device.connection.record_failure(PlayerError("disconnected", code), is_terminal=True)
        else:
            device.connection.on_subscription_ended(device.connection._main_channel, code, "no")

    client = Mock(connect=connect, new_subscription=Mock(return_value=AsyncMock()))
    monkeypatch.setattr("zzol_relay.loadtest.game.connection.new_client", Mock(return_value=client))
    device = Device("", Mock())
    with pytest.raises(RefusedError) as raised:
        await Player(Shared(50, None), device, "ann", 0, {}).enter("room:A")
    assert type(raised.value) is kind
