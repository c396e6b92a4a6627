"""``zzol-relay dead-letters list`` with ``--status``, ``--since`` and ``--until``."""

# ruff: noqa: F811

from datetime import datetime

import pytest

from tests.support.cli import run_cli
from tests.support.dead_letter_commands import operator  # noqa: F401 - a fixture
from tests.support.outbox import add_consumer_dead_letter


@pytest.mark.usefixtures("relay_tables")
def test_letters_are_selected_by_status_and_first_failure(engine, cli_env):
    for number, status in enumerate(("DONE", "DEAD_LETTER", "DISCARDED", "PENDING", "DEAD_LETTER"), 1):
        add_consumer_dead_letter(engine, number, status=status, created_at=datetime(2020, 1, number))
    env = cli_env | {"ZZOL_DATABASE_URL": engine.url.render_as_string(hide_password=False)}

    def listed(options: str) -> list[int]:
        return [row["id"] for row in run_cli("dead-letters", "list", "--json", *options.split(), **env).json]

    assert listed("--consumers --status replayed") == [1, 4]
    assert listed("--consumer billing --status discarded") == [3]
    assert listed("--consumer mail --status all") == []
    assert listed("--consumers --status all --after 2 --limit 2") == [3, 4]
    assert listed("--consumers --status all --since 2020-01-02T09:00+09:00 --until 2020-01-04") == [2, 3]
    assert listed("--consumers --since 2020-01-03") == [5]
    assert listed("--consumers --status all --since 2h") == []


def test_the_table_shows_the_status_and_payloads_only_on_request(operator):
    answer = operator.run("list", "--consumer", "mail", "--status", "discarded")
    (row,) = [dict(zip(answer.rows[0], each, strict=True)) for each in answer.rows[1:]]
    assert (row["no"], row["status"]) == ("4", "DISCARDED")
    assert "first_failed" in row
    assert "4nn" not in answer.out
    assert operator.run("list", "--consumers", "--status", "discarded", "--payload").rows[1][-1] == "4nn"
    assert operator.run("list", "--consumers", "--status", "all", "--count").out == "4\n"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("list --outbox --status all", "--outbox doesn't go with"),
        ("list --outbox --since 2h", "--outbox doesn't go with"),
        ("list --consumers --since 1h --until 2h", "earlier than --until"),
        ("list --consumers --since yesteryear", "ISO 8601"),
        ("replay --all --consumers --yes --status all", "No such option"),
        ("discard --all --consumers --yes --until 2h", "No such option"),
    ],
)
def test_misplaced_options_are_refused(operator, arguments, reason):
    answer = operator.run(*arguments.split())
    assert reason in answer.err
    assert answer.out == ""
