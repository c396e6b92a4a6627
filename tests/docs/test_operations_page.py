"""The pages for operators: commands run, and lists are those of the code. tests/alerts runs the runbooks."""

import re
import shlex
from typing import Any, get_args, get_type_hints

import pytest
import typer.main

from tests.support.cli import run_cli
from tests.support.pages import Page
from tests.support.waiting import wait_until
from zzol_relay.cli.program import app
from zzol_relay.core import telemetry
from zzol_relay.hub import CloseCode


@pytest.fixture
def run(database_url, redis_server):
    def run_block(block: str) -> None:
        for line in block.splitlines():
            program, *arguments = shlex.split(line)
            assert program == "zzol-relay"
            answer = run_cli(*arguments, ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
            assert answer.code == 0, f"{line}: {answer}"

    return run_block


def test_from_an_empty_database_through_the_checklist_an_upgrade_and_a_restore(run, engine, make_relay):
    *set_up, check = Page("deploy.md").commands
    for block in set_up:
        run(block)
    worker = make_relay(engine, [])
    wait_until(lambda: worker.health().ready)
    worker.facts.wait_for_beats("heartbeat", 2)
    outside_of_alerts = re.sub(r"\n## Alerts\n.*?\n## ", "", Page("operations.md").text, flags=re.S)
    # tests/upgrades/test_dropped_tables.py has the old entries that one block needs.
    upgrade = [block for block in Page("upgrading.md").commands if "--old-entries" not in block]
    for block in (check, *upgrade, *re.findall(r"```sh\n(.*?)```", outside_of_alerts, re.S)):
        run(block)


def test_the_page_of_the_command_line_has_every_command():
    def names(command: Any, path: str) -> list[str]:
        if not hasattr(command, "commands"):
            return [path.strip()]
        return [each for name, below in command.commands.items() for each in names(below, f"{path} {name}")]

    text = Page("cli.md").text
    assert [name for name in names(typer.main.get_command(app), "") if not re.search(rf"`{name}[ `]", text)] == []


@pytest.mark.parametrize(
    ("event", "label"),
    [
        (telemetry.Deferred, "reason"),
        (telemetry.DirectFailed, "reason"),
        (telemetry.RequestFailed, "reason"),
        (telemetry.GuardFinished, "outcome"),
    ],
)
def test_the_page_of_the_metrics_explains_every_value_of_a_label(event, label):
    text = Page("metrics.md").text
    values = get_args(get_type_hints(event)[label])
    assert values
    assert [value for value in values if f"`{value}`" not in text] == []


def test_the_close_codes_have_the_names_of_the_metric():
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \|", Page("client-protocol.md").text, re.MULTILINE)
    assert {int(code): name for code, name in rows} == {code.value: code.name.lower() for code in CloseCode}
