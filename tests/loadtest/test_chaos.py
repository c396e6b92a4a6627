"""A short chaos run: everything fails at once, and every event still arrives once and in order."""

import json

import pytest
from typer.testing import CliRunner

from loadtest.cli import app


@pytest.mark.timeout(300)
def test_a_short_chaos_run_finds_no_fault(tmp_path):
    """With this seed: Redis comes back empty, and twice with one copy. The retention is short."""
    report = tmp_path / "chaos.json"
    options = "--seconds 10 --seed 131"
    ran = CliRunner().invoke(app, ["chaos", *options.split(), "--json", str(report)])
    assert ran.exit_code == 0, ran.output
    found = json.loads(report.read_text())
    assert found["committed"] > 100
    assert found["did"]["deadlock caught, then committed"] > 0
    assert found["restored"] > 0
    assert min(found["did"][f"{kind} client got an event"] for kind in ("durable", "ordinary")) > 0


@pytest.mark.timeout(300)
def test_a_short_chaos_run_with_replicas_finds_no_fault():
    """With this seed: a slot moves, Redis is flushed, both switch over, and the database's primary is killed."""
    options = "--seconds 10 --seed 148 --db-replica --redis cluster --patience 40 --without reshard"
    ran = CliRunner().invoke(app, ["chaos", *options.split()])
    assert ran.exit_code == 0, ran.output
