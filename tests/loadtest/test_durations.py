"""``--seconds``, ``--ramp-up`` and ``--patience`` take durations as well as numbers. No server is needed."""

import pytest

from tests.support.cli import run_cli

pytestmark = pytest.mark.load


@pytest.fixture
def plans(monkeypatch, tmp_path):
    """Collect the plans that the command would run."""
    found = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("zzol_relay.cli.loadtest._run", lambda plan, html, json: found.append(plan) or 0)
    return found


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("2m", 120), ("1m30s", 90), ("2.5", 2.5), ("1e2", 100)])
def test_a_duration_or_a_number_sets_the_seconds(plans, text, seconds):
    answer = run_cli("loadtest", "--seconds", text, "--ramp-up", text, "--patience", text)
    assert answer.code == 0, answer.err
    assert [(plan.seconds, plan.ramp_up, plan.patience) for plan in plans] == [(seconds, seconds, seconds)]


@pytest.mark.parametrize(
    ("option", "text", "reason"),
    [
        ("--seconds", "500ms", "at least 1 s"),
        ("--patience", "0", "at least 1 s"),
        ("--ramp-up", "-1", "at least 0 s"),
        ("--seconds", "soon", "not a duration"),
        ("--patience", "nan", "must be a number"),
    ],
)
def test_an_unusable_duration_is_refused_with_the_reason(plans, option, text, reason):
    answer = run_cli("loadtest", option, text)
    assert (answer.code, plans) == (2, [])
    assert option in answer.err
    assert reason in answer.err
