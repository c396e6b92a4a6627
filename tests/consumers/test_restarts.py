"""The log and the backoff of a consumer's loops during an outage."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from zzol_relay.base.background import loops
from zzol_relay.base.log import get_logger
from zzol_relay.consumers import restarts


async def test_a_loop_that_waits_before_each_failure_logs_once_a_minute(monkeypatch, caplog):
    clock = SimpleNamespace(now=0.0)
    for module in (loops, restarts):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    log = get_logger("zzol_relay.consumer")
    health = loops.LoopHealth("upkeep", log, lambda event: None, retry_delays=(0.1, 2.0), explain=repr)
    backoff_steps = []
    monkeypatch.setattr(health, "backoff_after", lambda failures: backoff_steps.append(failures) or 0.0)
    durations = [5] * 13 + [0, 0, 3600]

    async def run():
        if not durations:
            raise asyncio.CancelledError
        clock.now += durations.pop(0)
        raise ConnectionError

    with caplog.at_level(logging.WARNING), pytest.raises(asyncio.CancelledError):
        await restarts.keep_running(run, health)
    assert [record.failures for record in caplog.records] == [1, 13, 1]
    assert backoff_steps == [1] * 13 + [2, 3, 1]
