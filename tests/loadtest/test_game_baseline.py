"""``bench game --baseline`` runs the code of another commit."""

import sys
from types import SimpleNamespace

import pytest

from loadtest.bench import game
from loadtest.game.plan import Plan
from loadtest.game.stack import Stack
from loadtest.harness.program import RunningProgram
from zzol_relay.loadtest.errors import PlanError

pytestmark = pytest.mark.load


def test_the_programs_come_from_the_other_checkout(tmp_path):
    (tmp_path / "game_server").mkdir()
    (tmp_path / "game_server" / "__init__.py").write_text("")
    (tmp_path / "game_server" / "__main__.py").write_text("print('the other one', flush=True)")
    stack = Stack(Plan(db="sqlite", checkout=str(tmp_path)), tmp_path)
    stack.redis = SimpleNamespace(url="")
    environment = stack._environment()
    with RunningProgram([sys.executable, "-m", "game_server"], environment) as program:
        assert program.wait_for_line("the other") == "the other one"


def test_an_unknown_commit_is_refused(tmp_path):
    with pytest.raises(PlanError, match="no commit of this clone"):
        game._export("--no-such-commit", str(tmp_path))
