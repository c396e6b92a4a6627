"""A "never awaited" warning fails the run only if it points to the user's code. No server is needed."""

from unittest.mock import Mock

import pytest

from tests.loadtest.measurements import plan_with
from zzol_relay.loadtest.game.player_group import _GameGroup
from zzol_relay.loadtest.game.script import Script

pytestmark = pytest.mark.load


@pytest.mark.parametrize("function", ["play", "Player.publish"])
@pytest.mark.parametrize("is_users", [True, False])
def test_only_a_warning_in_a_users_file_fails_the_run(tmp_path, monkeypatch, capsys, function, is_users):
    monkeypatch.syspath_prepend(tmp_path)
    path = tmp_path / "players.py"
    path.write_text("async def join(player): ...\nasync def play(player): ...\n")
    pipe = Mock()
    group = _GameGroup(pipe, 0, plan_with())
    group._script = Script(path)
    filename = str(path) if is_users else pytest.__file__
    group._show_warning(f"coroutine '{function}' was never awaited", RuntimeWarning, filename, 1)
    assert pipe.send.called == is_users
    assert ("never awaited" in capsys.readouterr().err) != is_users
