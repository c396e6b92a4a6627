"""Which "never awaited" warnings fail a run. No server is needed."""

from unittest.mock import Mock

import pytest

from tests.loadtest.measurements import plan_with
from zzol_relay.loadtest.game.player_group import _GameGroup
from zzol_relay.loadtest.game.script import Script

pytestmark = pytest.mark.load


@pytest.mark.parametrize(
    ("function", "is_users", "fails"),
    [("play", True, True), ("play", False, False), ("Player.publish", True, True), ("Player.publish", False, True)],
)
def test_a_player_call_always_fails_the_run_and_a_script_function_only_in_a_users_file(
    tmp_path, monkeypatch, capsys, function, is_users, fails
):
    monkeypatch.syspath_prepend(tmp_path)
    path = tmp_path / "players.py"
    path.write_text("async def join(player): ...\nasync def play(player): ...\n")
    pipe = Mock()
    group = _GameGroup(pipe, 0, plan_with())
    group._script = Script(path)
    filename = str(path) if is_users else pytest.__file__
    group._show_warning(f"coroutine '{function}' was never awaited", RuntimeWarning, filename, 1)
    assert pipe.send.called == fails
    assert ("never awaited" in capsys.readouterr().err) != fails
