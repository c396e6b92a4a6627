"""Each planned turn has one outcome: it went well, had errors, was refused, or was never begun."""

import asyncio
import contextlib
import random
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.loadtest.measurements import plan_with
from zzol_relay.hub import RefusedError
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.room import Room, ScriptError
from zzol_relay.loadtest.game.schedule import Schedule
from zzol_relay.loadtest.game.shared import ServerError, Shared, is_error

pytestmark = pytest.mark.load


@pytest.mark.parametrize("slowest", [0.49, 0.6, 3, 30])
def test_each_planned_turn_is_either_begun_or_missed(slowest):
    for seed in range(100):
        chance = random.Random(seed)
        schedule = Schedule(chance.uniform(0, 0.5), interval=0.5)
        begun = missed = 0
        while schedule.due < 25:
            begun += schedule.due < 20
            missed += schedule.advance(schedule.due + chance.uniform(0, slowest), end=20)
        assert begun + missed == 40
        assert slowest > 0.5 or not missed


@pytest.mark.parametrize(("reconnect_seconds", "missed"), [(0.5, 0), (4.5, 3)])
def test_a_slow_reconnect_misses_turns_but_the_deliberate_pause_does_not(reconnect_seconds, missed):
    schedule = Schedule(1, interval=1)
    schedule.pause(0, 5)
    assert schedule.advance(5 + reconnect_seconds, end=20) == missed


@pytest.mark.parametrize(("code", "counts"), [(499, False), (500, True), (599, True), (600, False)])
def test_only_a_temporary_refusal_from_500_to_599_is_an_error(code, counts):
    assert is_error(RefusedError("busy", code, temporary=True)) == counts
    assert not is_error(RefusedError("a rule", code))


@pytest.mark.parametrize(
    ("statuses", "catches", "outcome", "errors"),
    [
        ([], False, "ok", 0),
        ([200], False, "ok", 0),
        ([401], False, "errors", 1),
        ([408], False, "errors", 1),
        ([409, 401, 401], False, "errors", 2),
        ([401, 408, 200], True, "refused", 0),
        ([403], False, "refused", 0),
        ([503], False, "errors", 1),
        ([503, 409, 200], True, "errors", 1),
    ],
)
async def test_the_outcome_of_a_turn_with_http_requests(statuses, catches, outcome, errors):
    async def respond(request):
        return web.Response(status=await request.json())

    async def play(player):
        requests = [player.request("POST", "/", json=status) for status in statuses]
        refusals = [each for each in await asyncio.gather(*requests, return_exceptions=True) if each]
        if refusals and not catches:
            raise ExceptionGroup("as from a TaskGroup", refusals)

    app = web.Application()
    app.add_routes([web.post("/", respond)])
    async with TestServer(app, host="127.0.0.1") as server:
        shared = Shared(50, Mock(), load_has_begun=True)
        plan = plan_with(players=1, patience=50, targets=(f"ws://127.0.0.1:{server.port}/ws",))
        room = Room(plan, shared, Mock(play=play), 0)
        found = await room._turn(room._players[0], room.devices[0], load_began=0)
        await room.devices[0].close()
    assert (found, shared.meter.counts["errors"]) == (outcome, errors)


async def play_one_turn(play):
    shared = Shared(50, Mock(), load_has_begun=True)
    room = Room(plan_with(players=1, patience=50, targets=("ws://127.0.0.1/ws",)), shared, Mock(play=play), 0)
    try:
        await room._turn(room._players[0], room.devices[0], load_began=0)
    finally:
        await room.devices[0].close()
    return shared


@pytest.mark.parametrize("name", ["play", "join"])
async def test_a_step_may_have_the_name_of_a_built_in_row(name):
    async def play(player):
        with contextlib.suppress(RefusedError), player.step(name):
            raise RefusedError("not this card", 409)

    shared = await play_one_turn(play)
    shared.meter.counts.update(sent=1, acknowledged=1, delivered=1)
    result = GameResult(plan_with(), "here")
    result.add(0, shared.meter)
    assert {label: row.failed for label, row in result.steps.items()} == {"play": 0, f"{name} (step)": 1}
    assert result.untested == f"the step '{name} (step)' never succeeded"


async def test_a_refusal_does_not_hide_a_bug_in_another_task():
    with pytest.raises(ScriptError):
        await play_one_turn(Mock(side_effect=ExceptionGroup("", [RefusedError("a rule", 409), KeyError("hand")])))


@pytest.mark.parametrize(("second", "broken"), [(ServerError("it failed", 500), True), (TimeoutError(), False)])
async def test_a_refusal_explains_a_timeout_in_another_task_but_not_an_internal_error(second, broken):
    shared = await play_one_turn(Mock(side_effect=ExceptionGroup("", [RefusedError("a rule", 409), second])))
    assert [turn.broken for turn in shared.turns] == [broken]


async def test_inputs_that_all_time_out_are_not_reported_as_unsent():
    async def play(player):
        player._device.connection = Mock(rpc=lambda method, data: asyncio.Future(), close=AsyncMock())
        async with asyncio.timeout(0):
            await player.rpc("roll")

    result = GameResult(plan_with(), "here")
    assert result.untested == "the players sent nothing"
    result.add(0, (await play_one_turn(play)).meter)
    assert result.untested == "the game answered no inputs (1 timed out)"


async def wait_in_step(player, name):
    with player.step(name):
        await asyncio.Future()


def failed_steps(shared):
    result = GameResult(plan_with(), "here")
    result.add(0, shared.meter)
    return {name: row.failed for name, row in result.steps.items() if row.failed}


@pytest.mark.parametrize("in_task", [False, True])
async def test_a_timeout_fails_the_steps_that_it_cancels_but_not_the_loser_of_a_race(in_task):
    async def play(player):
        loser = asyncio.create_task(wait_in_step(player, "loser"))
        await asyncio.sleep(0)
        loser.cancel()
        await asyncio.wait([loser])
        waiting = wait_in_step(player, "inner")
        if in_task:
            waiting = asyncio.create_task(waiting)
            await asyncio.sleep(0)
        async with asyncio.timeout(0):
            with player.step("outer"):
                await waiting

    async def play_in_step(player):
        with player.step("whole"):
            await play(player)

    shared = await play_one_turn(play_in_step)
    assert failed_steps(shared) == {"play": 1, "whole": 1, "outer": 1, "inner": 1}
    assert shared.meter.counts["errors"] == 1


async def test_the_end_of_the_run_fails_no_step():
    players = []

    async def play(player):
        players.append(player)
        asyncio.current_task().cancel()
        await wait_in_step(player, "last")

    await asyncio.wait([asyncio.create_task(play_one_turn(play))])
    assert failed_steps(players[0]._shared) == {}
