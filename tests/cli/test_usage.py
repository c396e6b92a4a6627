"""``zzol-relay``: settings, exit codes and error lines."""

import re

import pytest
import typer.main

from tests.support.cli import Answer, run_cli, run_cli_process
from tests.support.databases import ON_ONE_DATABASE
from zzol_relay.cli.entry import SECTIONS
from zzol_relay.cli.program import app
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.main_path

NOBODY = "0192f0a0-0000-7000-8000-000000000000"


def check_error(answer: Answer, code: int, text: str) -> None:
    assert (answer.code, answer.out) == (code, "")
    assert text in answer.err
    assert answer.err.startswith("zzol-relay: ")
    assert len(answer.err.splitlines()) == 1
    assert "Traceback" not in answer.err


def test_help_documents_every_command_and_exit_code():
    answer = run_cli("--help")
    assert answer.code == 0
    for word in ["migrate", "worker", "status", "recover", "cleanup", "dead-letters", "find", "republish", "check"]:
        assert f"  {word} " in answer.out
    for line in ("0  done", "1  failed", "2  wrong usage", "3  the database or Redis", "4  the tables"):
        assert line in answer.out


def test_help_has_each_command_in_one_group():
    groups = run_cli("--help").out.partition("\nSet up:\n")[2]
    assert sorted(re.findall(r"^  ([a-z-]+) ", groups, re.MULTILINE)) == sorted(typer.main.get_command(app).commands)
    assert "\nSee and solve problems:\n  status " in groups


def test_help_has_the_summary_of_each_command():
    listed = {name: summary for section in SECTIONS.values() for name, summary in section.items()}
    commands = typer.main.get_command(app).commands
    # 57 columns remain beside the names in a terminal of 80. Typer truncates a longer summary.
    assert listed == {name: command.get_short_help_str(57) for name, command in commands.items()}


@pytest.mark.extended
def test_help_is_the_same_before_the_commands_are_imported():
    assert run_cli_process("--help", COLUMNS="80").out == run_cli("--help", COLUMNS="80").out


@pytest.mark.parametrize("group", ["", *(each.name for each in app.registered_groups)])
def test_help_truncates_no_command_summary_at_80_columns(group):
    answer = run_cli(*group.split(), "--help", COLUMNS="80")
    summaries = re.findall(r"^  [a-z][a-z-]+  +(.+)$", answer.out, re.MULTILINE)
    assert summaries
    assert [summary for summary in summaries if summary.endswith("...")] == []


@pytest.mark.parametrize(
    "arguments",
    [
        ("conquer",),
        ("--no-such-option",),
        ("dead-letters", "show", "not-an-id"),
        ("dead-letters", "replay"),
        ("dead-letters", "list", "--limit", "0"),
        ("dead-letters", "list", "--older-than", "soon"),
        ("dead-letters", "list", "--channel", ":A"),
        ("dead-letters", "replay", "--all", NOBODY),
        ("dead-letters", "replay", "--type", "t", NOBODY),
        ("dead-letters", "discard", "--type", "t"),
        ("dead-letters", "replay", "1", "--outbox"),
        ("dead-letters", "list", "--outbox", "--consumers"),
        ("dead-letters", "list", "--after", "1"),
        ("dead-letters", "discard", "--consumer", "billing", "1"),
        ("find", "A", "--channel", "room:A"),
        ("pause", "all"),
        ("retries", "discard"),
        ("find", "--channel", "room:A", "--correlation", "c"),
        ("find", "--channel", ":A"),
        ("republish",),
        ("republish", "--since", "yesterday"),
        ("migrate", "--from", "0001"),
        ("migrate", "--check", "--sql"),
        ("--log-level", "loud", "status"),
    ],
    ids=" ".join,
)
def test_wrong_usage_ends_with_2(arguments, sqlite_url):
    answer = run_cli(*arguments, ZZOL_DATABASE_URL=sqlite_url)
    assert answer.code == 2
    assert "Traceback" not in answer.err


def test_the_error_says_where_a_global_option_belongs():
    check_error(run_cli("check"), 2, "in the --config file")
    check_error(run_cli("check", "--config", "relay.toml"), 2, "zzol-relay --config FILE check")
    check_error(run_cli("retries", "list", "--schema=relay"), 2, "zzol-relay --schema VALUE retries")
    check_error(run_cli("status", "--log-json"), 2, "zzol-relay --log-json status")
    assert "No such option" in run_cli("status", "--nothing").err
    assert "requires an argument" in run_cli("serve", "--config").err


@ON_ONE_DATABASE
def test_missing_tables_are_reported_in_the_database_where_they_belong(database_url, redis_server):
    servers = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    answer = run_cli("--log-level", "info", "--schema", "mysql", "recover", **servers)
    # One line: a relay that has never started does not log that it has stopped.
    check_error(answer, 4, "/mysql?")


def test_a_missing_unknown_or_wrong_setting_is_named(sqlite_url):
    check_error(run_cli("status"), 2, "no database URL: use --database-url, ZZOL_DATABASE_URL")
    check_error(run_cli("status", ZZOL_DATABSE_URL=sqlite_url), 2, "did you mean 'database_url'?")
    check_error(run_cli("--database-url", sqlite_url, "--table-prefix", "A-", "status"), 2, "table_prefix")


@pytest.mark.parametrize(
    ("option", "url"),
    [
        ("--database-url", "postgresql://u:s3cret@127.0.0.1/x"),
        ("--database-url", "mysql://u:s3cret@127.0.0.1:s3cret/x"),
        ("--database-url", "s3cret"),
        ("--database-url", "sqlite://"),
        ("--redis-url", "http://:s3cret@127.0.0.1"),
        ("--redis-url", "redis://:s3cret/with@127.0.0.1:1"),
    ],
)
def test_wrong_urls_are_refused_without_showing_the_password(option, url, sqlite_url):
    answer = run_cli("--database-url", sqlite_url, option, url, "status")
    check_error(answer, 2, "zzol-relay: ")
    assert "s3cret" not in answer.err


@pytest.mark.parametrize(
    "command",
    [("status", "--health"), ("recover",), ("cleanup",), ("dead-letters", "list"), ("dead-letters", "replay", NOBODY)],
    ids=" ".join,
)
def test_missing_tables_end_with_4(command, sqlite_url):
    check_error(run_cli(*command, ZZOL_DATABASE_URL=sqlite_url), 4, "run 'zzol-relay migrate'")


@pytest.mark.parametrize("command", [("status",), ("migrate",), ("dead-letters", "list")], ids=" ".join)
def test_an_unreachable_database_ends_with_3(command):
    url = f"mysql+pymysql://u:s3cret@127.0.0.1:{free_port()}/game"
    answer = run_cli(*command, ZZOL_DATABASE_URL=url)
    check_error(answer, 3, "database: Can't connect to MySQL server on '127.0.0.1'")
    assert "s3cret" not in answer.err


def test_status_without_redis_prints_the_rest_and_ends_with_3(sqlite_url):
    assert run_cli("migrate", ZZOL_DATABASE_URL=sqlite_url).code == 0
    redis_url = f"redis://:s3cret@127.0.0.1:{free_port()}/0"
    answer = run_cli("status", "--json", ZZOL_DATABASE_URL=sqlite_url, ZZOL_REDIS_URL=redis_url)
    assert answer.code == 3
    assert "redis" in [finding["name"] for finding in answer.json["findings"]]
    assert answer.json["backlog"]["by_status"]["PENDING"] == 0
    assert "s3cret" not in answer.out + answer.err


@pytest.mark.extended
def test_shell_completion_knows_all_commands():
    env = {"_ZZOL_RELAY_COMPLETE": "complete_bash", "COMP_CWORD": "2"}
    assert run_cli("", **env, COMP_WORDS="zzol-relay dead-letters re").out.split() == ["replay"]
    script = run_cli_process("--show-completion", "bash", _TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION="1")
    assert "_ZZOL_RELAY_COMPLETE=complete_bash" in script.out


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("dead-letters discard", "--error"),
        ("dead-letters discard --consumers --pending", "--error"),
        ("dead-letters replay", "--error"),
        ("retries now", "--error"),
        ("retries discard", "--error"),
        ("retries discard", "--consumer"),
        ("dead-letters discard", "--consumer"),
    ],
)
def test_commands_that_change_events_refuse_an_empty_filter(command, option, sqlite_engine, cli_env):
    answer = run_cli(*command.split(), "--all", "--yes", option, "", **cli_env)
    assert (answer.code, "is empty" in answer.err) == (2, True)
