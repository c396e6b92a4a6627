"""``zzol-relay undone``: events whose commits the database has lost."""

import functools
import json
import uuid

import pytest

from tests.support.cli import run_cli
from tests.support.retry_rows import add_retry
from tests.support.undone import add_undone
from zzol_relay.app.internals import process_of


@pytest.fixture
def run(sqlite_engine, cli_env):
    add_undone(sqlite_engine, 1, 2)
    add_undone(sqlite_engine, 3, status="REPLACED")
    return functools.partial(run_cli, **cli_env)


def test_data_is_printed_only_on_request(run):
    listed = run("undone", "list", "--limit", "1")
    assert listed.out.splitlines()[1].split("\t")[:5] == ["1", str(uuid.UUID(int=1)), "paid", "room:A", "1"]
    assert "add --after 1" in listed.err
    assert [each["id"] for each in json.loads(run("undone", "list", "--after", "1", "--json").out)] == [2]
    assert run("undone", "list", "--count").out == "2\n"
    for command in (("undone", "show", "1"), ("find", str(uuid.UUID(int=1)))):
        for form in ((), ("--json",)):
            shown = run(*command, *form).out
            assert "UNDONE" in shown
            assert "4nn" not in shown
            assert "4nn" in run(*command, *form, "--payload").out


def test_the_export_has_every_event_with_its_data_as_it_was_sent(run, sqlite_engine):
    add_undone(sqlite_engine, *range(4, 250), payload=b'{\n"cents": 123456789012345678901234567890.10\n}')
    add_undone(sqlite_engine, 250, payload=b"\xff\n", channel="room:B")
    lines = run("undone", "export").out.splitlines()
    events = [json.loads(line) for line in lines]
    assert [event["id"] for event in events] == [1, 2, *range(4, 251)]
    assert (events[0]["payload"], events[0]["occurred_at"]) == ({"payer": "4nn"}, "2026-01-31T08:14:00Z")
    assert "123456789012345678901234567890.10" in lines[2]
    assert json.loads(run("undone", "export", "--channel", "room:B").out)["payload"] == "\\xff\n"


def test_no_data_breaks_a_line_of_the_export_or_commands_the_terminal(run, sqlite_engine):
    text = "a\u2028b\u2029c\x85d\x9b2J\x7f\x1b방"
    add_undone(sqlite_engine, 4, payload=json.dumps(text).encode(), channel="room:B")
    (line,) = run("undone", "export", "--channel", "room:B").out.splitlines()
    assert (json.loads(line)["payload"], line.isprintable(), "방" in line) == (text, True, True)
    shown = run("undone", "show", "4", "--json", "--payload").out
    assert (json.loads(shown)["payload"], shown.replace("\n", "").isprintable()) == (text, True)


@pytest.mark.extended
def test_a_discard_needs_a_confirmation_and_ends_the_finding(run):
    assert "2 undone events" in run("status", "--health").out
    assert run("undone", "discard", "--all").code == 2
    some = run("undone", "discard", "1", "3", "--yes")
    assert (some.code, some.out) == (0, "discarded 1\n")
    assert "skipped 1 event: not found" in some.err
    assert run("undone", "discard", "--all", "--type", "other", "--yes").code == 1
    assert run("undone", "discard", "--all", "--yes").out == "discarded 1\n"
    assert "undone event" not in run("status", "--health").out


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (("discard",), 2, "either numbers or --all"),
        (("discard", "1", "--type", "paid"), 2, "filters need --all"),
        (("show", str(uuid.UUID(int=1))), 2, "find EVENT_ID"),
        (("show", "3"), 1, "no undone event 3"),
        (("list", "--after", "99"), 1, "from the beginning"),
    ],
)
def test_mistakes_are_explained(run, arguments, code, said):
    answer = run("undone", *arguments)
    assert answer.code == code
    assert said in answer.err


@pytest.mark.parametrize("command", ["undone", "retries"])
def test_a_bulk_discard_names_its_filter(run, sqlite_engine, make_relay, monkeypatch, command):
    add_retry(process_of(make_relay(sqlite_engine, start=False)).database, 1, "KeyError: 1")
    questions = []
    monkeypatch.setattr(f"zzol_relay.cli.{command}.confirm", lambda question, yes: questions.append(question))
    assert run(command, "discard", "--all", "--type", "paid").code == 0
    assert "(type paid)?" in questions[0]
