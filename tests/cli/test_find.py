"""``zzol-relay find`` and ``republish``."""

import uuid
from typing import Any

import pytest
from sqlalchemy import Engine

from tests.support.cli import run_cli, run_on_a_terminal
from tests.support.outbox import KEY, STREAMS, add_consumer_dead_letter, execute, record
from tests.support.ports import NOBODY
from tests.support.streams import entries, outbox_rows
from zzol_relay import Relay


@pytest.fixture
def relay(sqlite_engine: Engine, make_relay: Any) -> Relay:
    made: Relay = make_relay(sqlite_engine, STREAMS, start=False, mode="polling")
    return made


@pytest.fixture
def ids(relay: Relay, sqlite_engine: Engine) -> list[str]:
    """The ids of three published events of ``room:A``. The last two have a correlation id."""
    events = record(relay, sqlite_engine) + record(relay, sqlite_engine, count=2, correlation_id="req-1")
    execute(sqlite_engine, "UPDATE zzol_outbox_event SET payload = :data", data=b'{"n":"4nn"}')
    assert relay.run_once() == 3
    return [str(event.event_id) for event in events]


def test_find_shows_the_history_of_an_event(ids, cli_env):
    answer = run_cli("find", ids[1], **cli_env)
    assert (answer.code, answer.err) == (0, "")
    assert ["status", "PUBLISHED"] in answer.rows
    assert ["entry", "present"] in answer.rows
    steps = [row[1] for row in answer.rows[answer.rows.index(["when", "what"]) + 1 :]]
    assert steps == ["Recorded", "Published by the poller"]
    assert "4nn" not in answer.out
    assert ["payload", '{"n":"4nn"}'] in run_cli("find", ids[1], "--payload", **cli_env).rows

    found = run_cli("find", ids[1], "--json", **cli_env).json
    assert (found["entry"], found["waiting_behind"], found["audit"]) == ("present", 0, [])
    assert found["correlation_id"] == "req-1"
    assert "payload" not in found


@pytest.mark.extended
def test_find_shows_errors_and_what_operators_did(relay, sqlite_engine, cli_env):
    id = str(record(relay, sqlite_engine)[0].event_id)
    execute(sqlite_engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER', retry_count = 10, last_error = 'no'")
    assert ["last_error", "no"] in run_cli("find", id, **cli_env).rows
    assert run_cli("dead-letters", "replay", id, **cli_env).code == 0
    assert "Replayed by " in run_cli("find", id, **cli_env).out
    assert relay.run_once() == 1
    assert ["earlier_error", "no"] in run_cli("find", id, **cli_env).rows


@pytest.mark.extended
def test_find_by_channel_and_by_correlation(ids, cli_env):
    by_channel = run_cli("find", "--channel", "room:A", "--json", **cli_env).json
    assert [(row["event_id"], row["sequence"]) for row in by_channel] == [(ids[0], 1), (ids[1], 2), (ids[2], 3)]
    by_correlation = run_cli("find", "--correlation", "req-1", **cli_env).rows
    assert [row[1] for row in by_correlation[1:]] == ids[1:]
    newest = run_cli("find", "--channel", "room:A", "--limit", "1", **cli_env).rows
    assert [row[1] for row in newest[1:]] == ids[2:]


@pytest.mark.extended
def test_find_by_any_text_also_finds_direct_events(relay, ids, cli_env):
    relay.beat()
    relay.publish_sync("room:A", "tap")
    for text, types in {"": "t t t tap", "A": "t t t tap", "req-1": "t t", "tap": "tap"}.items():
        assert [row[2] for row in run_cli("find", text, **cli_env).rows[1:]] == types.split(), text
    (tap,) = run_cli("find", "tap", "--json", **cli_env).json
    assert "Added to its stream" in run_cli("find", tap["event_id"], **cli_env).out


@pytest.mark.extended
@pytest.mark.usefixtures("sqlite_engine")
def test_finding_nothing_ends_with_1(cli_env):
    for arguments in ([str(uuid.uuid4())], ["--channel", "room:ZZ"], ["--correlation", "req-2"]):
        assert run_cli("find", *arguments, **cli_env).code == 1, arguments


@pytest.mark.extended
def test_republish_counts_missing_events_and_sends_them_after_confirmation(ids, cli_env, redis_client):
    intact = run_cli("republish", "--since", "1h", **cli_env)
    assert (intact.code, intact.out) == (0, "examined\t3\nabsent\t0\ntrimmed\t0\nunknown\t0\n")
    redis_client.flushall()
    looked = run_cli("republish", "--since", "1h", "--dry-run", **cli_env)
    assert (looked.code, looked.rows[1]) == (0, ["absent", "3"])
    refused = run_cli("republish", "--since", "1h", **cli_env)
    assert (refused.code, "--yes" in refused.err) == (2, True)
    code, said = run_on_a_terminal("republish", "--since", "1h", answer="n", **cli_env)
    assert (code, "Send 3 events again? [y/N]" in said) == (1, True)
    assert entries(redis_client) == []
    done = run_cli("republish", "--since", "2020-01-01", "--yes", "--json", **cli_env)
    assert done.code == 0
    assert done.json == {
        "dry_run": False, "examined": 3, "absent": 3, "trimmed": 0, "unknown": 0, "restored": 3, "remembered": 0,
        "failed": 0,
    }  # fmt: skip
    assert [entry.event_id for entry in entries(redis_client)] == ids
    without_redis = cli_env | {"ZZOL_REDIS_URL": f"redis://{NOBODY}/0"}
    assert run_cli("republish", "--since", "1h", "--yes", **without_redis).code == 3


@pytest.mark.extended
def test_republish_says_what_to_do_about_events_that_it_has_not_sent(ids, cli_env, redis_client, sqlite_engine):
    command = ("republish", "--since", "1h", "--include-trimmed", "--yes")
    first, second, _ = entries(redis_client)
    redis_client.xdel(KEY, first.entry_id)
    redis_client.hset(f"{KEY}:shard", mapping={"trimmed_from": first.entry_id, "trimmed_to": second.entry_id})
    before = outbox_rows(sqlite_engine, "due_at")
    trimmed = run_cli(*command, **cli_env)
    assert (trimmed.code, ["remembered", "1"] in trimmed.rows) == (0, True)
    assert "run this command again after that time" in trimmed.err
    assert outbox_rows(sqlite_engine, "due_at") == before, "the same --until must find the event again"
    redis_client.set(KEY, "not a stream")
    refused = run_cli(*command, **cli_env)
    assert (refused.code, "Redis rejected 2 events, so any reported data loss remains open" in refused.err) == (1, True)


@pytest.mark.parametrize(
    ("options", "code", "said"),
    [
        (["--since", "1h", "--stream", "room:ABCD"], 2, "is not a name"),
        (["--since", "1h", "--stream", ""], 2, "is not a name"),
        (["--since", "1h", "--until", "2h"], 0, "--since is later than --until"),
        (["--since", "2100-01-01"], 0, "--since is in the future"),
    ],
)
def test_republish_points_out_a_selection_that_cannot_match(options, code, said, sqlite_engine, cli_env):
    answer = run_cli("republish", "--yes", *options, **cli_env)
    assert (answer.code, said in answer.err) == (code, True)


def test_json_has_the_states_at_the_consumers(ids, sqlite_engine, cli_env):
    letter = {"consumer": "billing", "event_id": uuid.UUID(ids[0]).bytes, "channel": "room:A", "sequence": 1}
    add_consumer_dead_letter(sqlite_engine, 1, **letter)
    found = run_cli("find", "--channel", "room:A", "--json", **cli_env).json
    assert [row["consumers"] for row in found] == [
        [{"consumer": "billing", "state": "DEAD_LETTER", "behind": None}],
        [],
        [],
    ]
