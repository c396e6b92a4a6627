"""No alert lacks a runbook or a scenario, and a healthy deployment fires none."""

import re
from pathlib import Path

import pytest

from tests.support.outbox import record
from tests.support.prometheus import RULES
from tests.support.runbooks import RUNBOOKS
from tests.support.waiting import until
from zzol_relay import Stream

pytestmark = [pytest.mark.docs, pytest.mark.release]


def test_each_alert_has_a_scenario():
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    assert set(re.findall(r"def test_(\w+)\([^)]*\brunbook\b", tests)) == {rule["alert"] for rule in RULES}


def test_each_alert_has_a_runbook():
    assert list(RUNBOOKS) == [rule["alert"] for rule in RULES]
    for rule, text in zip(RULES, RUNBOOKS.values(), strict=True):
        assert rule["annotations"]["runbook"] == f"docs/operations.md#{rule['alert'].lower()}"
        assert rule["annotations"]["summary"]
        assert rule["labels"]["severity"] in ("page", "ticket")
        assert text.strip()
        assert "`zzol-relay " not in text, "put commands into blocks, so that the scenario runs them"


async def test_a_healthy_deployment_is_silent_also_when_the_standby_takes_over(start, stop, prometheus, engine):
    active, standby = start("active", []), start("standby", [])
    app = start("app", [Stream(name="room", groups=True)], lambda session, event: None, worker=False, mode="polling")
    async with app.subscribe("room"):
        record(app, engine)
        await until(lambda: prometheus.highest("consumer_entries") == 1)
        prometheus.expect_silence(30)
        stop(active)
        record(app, engine)
        await until(lambda: prometheus.highest("consumer_entries") == 2)
        prometheus.expect_silence(30)
        # A worker counts even if nobody scrapes it.
        stop(standby)
        del prometheus.targets[start("hidden", []).name]
        prometheus.expect_silence(30)
