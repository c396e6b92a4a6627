"""Which background errors without a frame in the user's code are reported. No server is needed."""

import asyncio
from unittest.mock import Mock

import centrifuge
import pytest
from websockets.uri import parse_uri

from zzol_relay.loadtest.game.background import BackgroundErrors
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.game.turn_tasks import TurnEnding
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.stages import parse_stages

pytestmark = pytest.mark.load


@pytest.fixture
def is_reported(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    path = tmp_path / "players.py"
    path.write_text("async def join(player): ...\nasync def play(player): ...\n")

    def report(error):
        on_bug = Mock()
        meter = Meter()
        BackgroundErrors(Script(path), meter, on_bug)._report(error, TurnEnding())
        return on_bug.called or bool(meter.errors)

    return report


async def error_in_thread(function, *arguments):
    (error,) = await asyncio.gather(asyncio.to_thread(function, *arguments), return_exceptions=True)
    return error


async def test_a_call_with_the_wrong_arguments_is_reported(is_reported):
    assert is_reported(await error_in_thread(lambda: None, "surplus"))


async def test_errors_of_the_load_tester_and_its_libraries_are_ignored(is_reported):
    assert not is_reported(await error_in_thread(parse_uri, "nonsense"))
    assert not is_reported(await error_in_thread(parse_stages, ["nonsense"]))
    # The libraries set these on futures without raising them.
    assert not is_reported(centrifuge.ClientDisconnectedError())
    assert not is_reported(ConnectionResetError())
