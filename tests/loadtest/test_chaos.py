"""A short chaos run: everything fails at once, and every event still arrives once and in order.

Each run's evidence also tests the verdict: it must find the faults that are planted there.
"""

import dataclasses
import functools
import json
import uuid

import pytest
from typer.testing import CliRunner

from loadtest.chaos import command, session
from loadtest.chaos.operations import Operator
from loadtest.chaos.plan import SILENCES
from loadtest.chaos.shared import ActionLog
from loadtest.chaos.verdict import verify
from loadtest.cli import app
from loadtest.harness.excuses import CHAOS_EXCUSES
from tests.loadtest.planted_faults import FAULTS, plant
from zzol_relay import Settings
from zzol_relay.base.database.failed_attempts import FailedAttempt, record_attempts
from zzol_relay.base.reporting.error_report import ErrorReport

pytestmark = [pytest.mark.load, pytest.mark.release]

ONE_PRODUCER_OF_EACH_KIND = 4
"""With and without Django, each with and without a worker. On two cores, more only take time from the readers."""


@pytest.fixture
def chaos(monkeypatch, tmp_path):
    """Runs the command, which must succeed. Returns its JSON and its evidence."""
    outcomes = []

    def run_and_keep(producers, plan, *arguments, **options):
        plan = dataclasses.replace(plan, producers=producers or plan.producers)
        outcomes.append(session.run(plan, *arguments, **options))
        return outcomes[-1]

    def run(options, producers=ONE_PRODUCER_OF_EACH_KIND):
        monkeypatch.setattr(command, "run", functools.partial(run_and_keep, producers))
        report = tmp_path / "chaos.json"
        ran = CliRunner().invoke(app, ["chaos", *options.split(), "--json", str(report)], catch_exceptions=False)
        assert ran.exit_code == 0, ran.output
        return json.loads(report.read_text()), outcomes[-1].evidence

    return run


def assert_that_planted_faults_are_found(evidence):
    results = {(reader, kind): plant(evidence, reader, kind) for reader, kind in FAULTS}
    assert {fault: result.planted for fault, result in results.items() if result.planted < 20} == {}
    assert {fault: result for fault, result in results.items() if len(result.unnoticed) > 0.05 * result.planted} == {}


@pytest.mark.regular
def test_retries_are_an_alert_unless_redis_has_lost_all_their_events(
    engine, relay_tables, database_url, redis_server, tmp_path
):
    ids = [uuid.UUID(int=number) for number in range(3)]
    attempts = [FailedAttempt(id_.bytes, "zzol:{room:0}", "room:A", None, "t", ErrorReport("502"), 1.0) for id_ in ids]
    with engine.begin() as connection:
        record_attempts(connection, relay_tables, "hook", attempts)
    settings = Settings(database_url=database_url, redis_url=redis_server.url, redis_timeout=10)
    operator = Operator(settings, [], ActionLog(tmp_path / "log"), 0)
    for lost, alerted in ((ids[:2], True), (ids, False)):
        alerts, _ = operator.status(set(map(str, lost)))
        assert any("will be retried" in each for each in alerts) == alerted


@pytest.mark.regular
@pytest.mark.timeout(600)
def test_a_short_chaos_run_finds_no_fault(chaos):
    """With this seed: Redis comes back empty, and twice with one copy. The retention is short."""
    found, evidence = chaos("--seconds 10 --seed 131", producers=None)
    # How many depends on the machine.
    assert found["committed"] > 20
    assert found["did"]["deadlock caught, then committed"] > 0
    assert found["restored"] > 0
    assert None in evidence.receipts.values(), "no payout was refunded"
    assert list(found["excuses"]) == list(map(str, CHAOS_EXCUSES))
    assert "scheduled" in {account["path"] for account in found["accounts"]}
    assert min(found["did"][f"{kind} client got an event"] for kind in ("durable", "ordinary")) > 0
    assert min(found["did"][f"client connected by {each}"] for each in ("http_stream", "sse", "events")) > 0
    assert_that_planted_faults_are_found(evidence)


@pytest.mark.timeout(600)
def test_a_short_chaos_run_with_replicas_finds_no_fault(chaos):
    """With this seed: a slot moves, Redis is flushed, both switch over, and the database's primary is killed."""
    _, evidence = chaos("--seconds 10 --seed 148 --db-replica --redis cluster --patience 40 --without reshard")
    assert_that_planted_faults_are_found(evidence)


@pytest.mark.timeout(1200)
def test_a_short_chaos_run_with_setbacks_finds_no_fault(chaos):
    """With this seed: a stray process, a restore, a lagging failover, a flush, a move, and a wrong deploy."""
    found, evidence = chaos("--setbacks --seconds 25 --seed 12 --patience 40 --without taps --without reshard")
    assert_that_planted_faults_are_found(evidence)

    # Nobody has damaged the evidence of the first setback, so each of its events is missed if the list is empty.
    undone = {one.event_id for one in evidence.listed if one.status == "UNDONE"}
    of_the_first = undone & evidence.setbacks[0].lost.keys()
    others = [one for one in evidence.listed if one.status != "UNDONE"]
    findings = verify(dataclasses.replace(evidence, listed=others, undone_alert=False))
    missed = {one.event_id for one in findings if (one.path, one.kind) == ("undone", "lost")}
    assert found["listed"] >= len(of_the_first) > 0
    assert len(missed & of_the_first) >= 0.95 * len(of_the_first)


@pytest.mark.timeout(600)
def test_a_short_chaos_run_with_silences_finds_no_fault(chaos):
    found, _ = chaos("--silences --seconds 12 --seed 5 --patience 40 --without reshard --without taps")
    assert {fault.partition("@")[0] for fault in found["faults"]} >= SILENCES.keys()
