"""A higher ``--patience`` gives a ``--run`` command more time to start. No server is needed."""

from unittest.mock import Mock

import pytest

from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.game.private.commands import Command
from zzol_relay.loadtest.game.private.guard import Guard

pytestmark = pytest.mark.load


@pytest.mark.parametrize(("seconds", "timeout"), [(180, 180), (3, Command.start_timeout)])
def test_patience_extends_the_time_in_which_a_web_server_must_answer(seconds, timeout):
    timeouts = []
    command = Command("serve {port}", {}, "/ws")

    def start():
        timeouts.append(command.start_timeout)
        raise PlanError("not started")

    command.start = start
    guard = Guard(Mock(), Mock(instances=list), redis_port=0, backend_port=0, seconds=seconds)
    with pytest.raises(PlanError):
        guard.start(command)
    assert timeouts == [timeout]
