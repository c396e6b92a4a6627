"""The commands on the page for operators run. tests/alerts runs those of the alerts."""

import re
import shlex

import pytest

from tests.support.cli import run_cli
from tests.support.pages import Page
from tests.support.waiting import wait_until
from zzol_relay import migrate

PAGE = Page("operations.md")
OUTSIDE_OF_ALERTS = re.sub(r"\n## Alerts\n.*?\n## ", "", PAGE.text, flags=re.S)
COMMANDS = [command for command in PAGE.commands if f"```sh\n{command}```" in OUTSIDE_OF_ALERTS]


@pytest.mark.parametrize("command", COMMANDS, ids=range(len(COMMANDS)))
def test_commands(command, engine, database_url, redis_server, make_relay):
    migrate(engine)
    worker = make_relay(engine)
    wait_until(lambda: worker.health().ready)
    worker.facts.wait_for_beats("heartbeat", 2)
    deployment = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    for line in command.splitlines():
        assert any(_succeeds(attempt, deployment) for attempt in line.split(" || ")), line


def _succeeds(command: str, environment: dict[str, str]) -> bool:
    program, *arguments = shlex.split(command)
    if program == "true":
        return True
    assert program == "zzol-relay"
    return run_cli(*arguments, **environment).code == 0
