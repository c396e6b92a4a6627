"""A short chaos run: everything fails at once, and every event still arrives once and in order."""

import json
import uuid

import pytest
from typer.testing import CliRunner

from loadtest.chaos.operations import Operator
from loadtest.chaos.shared import ActionLog
from loadtest.cli import app
from zzol_relay import Settings
from zzol_relay.core.reporting.error_report import ErrorReport
from zzol_relay.database.operations.failures.failed_attempts import FailedAttempt, note_attempts


def test_retries_are_an_alert_unless_redis_has_lost_all_their_events(
    engine, relay_tables, database_url, redis_server, tmp_path
):
    ids = [uuid.UUID(int=number) for number in range(3)]
    attempts = [FailedAttempt(id_.bytes, "zzol:{room:0}", "room:A", None, "t", ErrorReport("502"), 1.0) for id_ in ids]
    with engine.begin() as connection:
        note_attempts(connection, relay_tables, "hook", attempts)
    settings = Settings(database_url=database_url, redis_url=redis_server.url, redis_timeout=10)
    operator = Operator(settings, [], ActionLog(tmp_path / "log"), 0)
    for lost, alerted in ((ids[:2], True), (ids, False)):
        alerts, _ = operator.status(set(map(str, lost)))
        assert any("will be tried again" in each for each in alerts) == alerted


@pytest.mark.timeout(300)
def test_a_short_chaos_run_finds_no_fault(tmp_path):
    """With this seed: Redis comes back empty, and twice with one copy. The retention is short."""
    report = tmp_path / "chaos.json"
    options = "--seconds 10 --seed 131"
    ran = CliRunner().invoke(app, ["chaos", *options.split(), "--json", str(report)])
    assert ran.exit_code == 0, ran.output
    found = json.loads(report.read_text())
    # How many depends on the machine.
    assert found["committed"] > 20
    assert found["did"]["deadlock caught, then committed"] > 0
    assert found["restored"] > 0
    assert min(found["did"][f"{kind} client got an event"] for kind in ("durable", "ordinary")) > 0
    assert min(found["did"][f"client connected by {each}"] for each in ("http_stream", "sse", "events")) > 0


@pytest.mark.timeout(600)
def test_a_short_chaos_run_with_replicas_finds_no_fault():
    """With this seed: a slot moves, Redis is flushed, both switch over, and the database's primary is killed."""
    options = "--seconds 10 --seed 148 --db-replica --redis cluster --patience 40 --without reshard"
    ran = CliRunner().invoke(app, ["chaos", *options.split()])
    assert ran.exit_code == 0, ran.output
