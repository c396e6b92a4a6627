"""All background loops pause, log and report in one way."""

import asyncio
import logging
from types import SimpleNamespace
from unittest import mock

import pytest

from zzol_relay.base.background import loops
from zzol_relay.base.background.loops import LoopHealth, repeat
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.log import get_logger
from zzol_relay.telemetry import LoopFailed, LoopSucceeded

pytestmark = pytest.mark.quick


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(loops, "time", clock)
    return clock


@pytest.fixture
def health(facts, caplog, clock):
    caplog.set_level(logging.INFO, "zzol_relay.test")

    def explain(error):
        return "the database is unavailable" if isinstance(error, ConnectionError) else None

    return LoopHealth("poller", get_logger("zzol_relay.test"), facts, retry_delays=(0.001, 0.004), explain=explain)


def test_the_pause_doubles_up_to_the_longest_and_begins_anew_after_a_success(health, facts):
    pauses = [health.failed(ConnectionError()) for _ in range(4)]
    health.succeeded(0.25)
    pauses.append(health.failed(ConnectionError()))
    for pause, longest in zip(pauses, (0.001, 0.002, 0.004, 0.004, 0.001), strict=True):
        assert longest / 2 <= pause <= longest
    assert facts.of(LoopFailed) == [LoopFailed("poller", "ConnectionError()", pause) for pause in pauses]
    assert facts.of(LoopSucceeded) == [LoopSucceeded("poller", 0.25)]


def test_a_long_outage_is_logged_once_a_minute_and_so_is_its_end(health, caplog, clock):
    for second in range(130):
        clock.now = second
        health.failed(ConnectionError())
    health.recovered()
    health.recovered()
    assert [(record.levelname, record.failures) for record in caplog.records] == [
        ("WARNING", 1),
        ("WARNING", 61),
        ("WARNING", 121),
        ("INFO", 130),
    ]


def test_each_new_kind_of_error_is_logged_and_only_a_bug_has_a_traceback(health, caplog):
    for error in (ConnectionError(), BrokerUnavailableError("no Redis"), KeyError("bug"), KeyError("again"), "a text"):
        health.failed(error, rows=3)
    assert [(record.levelname, record.error, bool(record.exc_info)) for record in caplog.records] == [
        ("WARNING", "the database is unavailable", False),
        ("WARNING", "no Redis", False),
        ("ERROR", "KeyError('bug')", True),
        ("WARNING", "a text", False),
    ]
    assert {(record.loop, record.rows) for record in caplog.records} == {("poller", 3)}


async def test_a_repeated_step_goes_on_after_a_failure(health, facts):
    with pytest.raises(asyncio.CancelledError):
        await repeat(mock.AsyncMock(side_effect=[None, ValueError, None, asyncio.CancelledError]), 0.0, health)
    assert [type(event) for event in facts.all()] == [LoopSucceeded, LoopFailed, LoopSucceeded]
