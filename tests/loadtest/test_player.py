"""What a player and ``check()`` do with the user's functions and cookies. No hub is needed."""

import asyncio
import sys
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from centrifuge import StreamPosition

from tests.support.waiting import until
from zzol_relay.loadtest.game.browser import Browser
from zzol_relay.loadtest.game.check import run_check
from zzol_relay.loadtest.game.player import Device, Player
from zzol_relay.loadtest.game.room import _drop_out
from zzol_relay.loadtest.game.shared import Shared, UnansweredError

pytestmark = pytest.mark.load


def player_on(device, on_objection=None):
    return Player(Shared(50, on_objection), device, "ann", 0, {})


async def look(data):
    assert "deck" not in data


@pytest.mark.parametrize(
    ("watcher", "said"),
    [
        (lambda data: look(data), "write 'def', not 'async def'"),
        (lambda data: pytest.fail("it has got the deck"), "it has got the deck"),
        (lambda data: sys.exit("it has got the deck"), "it has got the deck"),
    ],
    ids=["a coroutine", "pytest.fail", "sys.exit"],
)
def test_no_objection_of_a_watcher_is_lost(watcher, said):
    objections = []
    player = player_on(Mock(), objections.append)
    player.watch(watcher)
    try:
        player._notify_watcher({"deck": [7]}, "room:A", None)
    except BaseException as error:
        raise AssertionError("it would end the task that reads the WebSocket") from error
    assert [said in str(each) for each in objections] == [True]


async def test_check_may_use_pytest_to_fail():
    checked = await run_check(Mock(), lambda: pytest.fail("the ranking is wrong"), 50)
    assert checked.error == "Failed: the ranking is wrong"


async def test_only_a_step_forgets_the_events_from_before_its_input():
    """A test in pytest need not have a step."""
    connection = Mock(publish=AsyncMock())
    player = player_on(Device("", Mock(), connection))
    await player.publish("roll")
    assert not connection.clear_inbox.called
    with player.step("roll"):
        await player.publish("roll")
    assert connection.clear_inbox.called


async def test_each_handshake_has_the_newest_cookies():
    handshakes = []

    async def log_in(request):
        return web.Response(headers={"Set-Cookie": f"session={request.query['as']}"})

    async def refuse(request):
        handshakes.append((request.headers.get("Cookie"), request.headers.get("X-Seat")))
        return web.Response(status=503)

    app = web.Application()
    app.add_routes([web.post("/login", log_in), web.get("/ws", refuse)])
    async with TestServer(app, host="127.0.0.1") as server:
        target = f"ws://127.0.0.1:{server.port}/ws"
        device = Device(target, Browser(target, 50))
        player = player_on(device)
        player.headers["X-Seat"] = "1"
        entering = asyncio.create_task(player.enter("room:A"))
        try:
            await until(lambda: (None, "1") in handshakes)
            await player.request("POST", "/login?as=renewed")
            await until(lambda: ("session=renewed", "1") in handshakes)
        finally:
            entering.cancel()
            await device.close()


@pytest.mark.parametrize(
    ("recovered", "was_cut_off", "is_timeout"), [(True, False, True), (False, False, False), (True, True, False)]
)
async def test_a_wait_times_out_as_usual_after_a_recovered_drop(recovered, was_cut_off, is_timeout, monkeypatch):
    async def connect():
        context = Mock(recovered=recovered, data=None, stream_position=StreamPosition(0, "1"))
        device.connection.on_subscribed("room:A", context)

    client = Mock(connect=connect, disconnect=AsyncMock(), new_subscription=Mock(return_value=AsyncMock()))
    monkeypatch.setattr("zzol_relay.loadtest.game.connection.new_client", Mock(return_value=client))
    monkeypatch.setattr("random.uniform", lambda low, high: 0)
    device = Device("", Mock())
    player = Player(Shared(0.01, None), device, "ann", 0, {})
    await player.enter("room:A")
    if was_cut_off:
        device.connection.on_interrupted("room:A")
        await connect()
    await _drop_out(device, Mock())

    # A message sent during the drop is gone, so the wait must not count as unanswered.
    with pytest.raises(ConnectionError) as raised:
        await player.wait_for(None)
    assert not isinstance(raised.value, UnansweredError)
    assert isinstance(raised.value, TimeoutError) == is_timeout
    with pytest.raises(UnansweredError):
        await player.wait_for(None)


def test_watching_with_an_async_object_is_refused():
    class Watcher:
        async def __call__(self, data):
            pass

    with pytest.raises(TypeError, match="plain function"):
        player_on(Mock()).watch(Watcher())


@pytest.mark.parametrize("has_sent_in_turn", [True, False])
async def test_a_step_without_an_input_does_not_affect_later_inputs(has_sent_in_turn):
    connection = Mock(publish=AsyncMock())
    player = player_on(Device("", Mock(), connection))
    with player.step("turn"):
        if has_sent_in_turn:
            await player.publish("deal")
        with player.step("wait"):
            pass
        await player.publish("ready")
    assert connection.clear_inbox.call_count == 1


async def test_a_request_after_the_room_has_stopped_is_no_mistake_in_the_script():
    """A background task can outlive its room, and a ``RuntimeError`` would fail the run."""
    device = Device("", Browser("ws://127.0.0.1/ws", 50))
    await device.close()
    with pytest.raises(ConnectionError, match="has left"):
        await player_on(device).request("GET", "/state")


async def test_check_gets_a_connection_error_from_a_player_whose_room_has_stopped():
    player = player_on(Device("", Mock(), Mock(), has_departed=True))
    with pytest.raises(asyncio.CancelledError):
        await player.rpc("score")
    player._shared.load_is_over = True
    for call in (lambda: player.request("GET", "/score"), lambda: player.wait_for("scored")):
        checked = await run_check(Mock(), call, 50)
        assert checked.error.startswith("ConnectionError: the room of ann has stopped")
