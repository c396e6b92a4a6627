"""The circuit breaker for Redis always closes again."""

import threading
from typing import Any
from unittest import mock

import pytest

from tests.support.waiting import MAX_WAIT
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.telemetry import CircuitChanged

pytestmark = pytest.mark.quick


def test_the_circuit_breaker_stays_closed_if_its_thread_cannot_start():
    """Without its probe it would stay open until the process ends."""
    heard: list[Any] = []
    back, closed = threading.Event(), threading.Event()

    def probe() -> None:
        assert back.wait(MAX_WAIT)

    circuit = CircuitBreaker(probe, base=0.001, cap=0.001, observe=heard.append, on_close=closed.set)
    no_more_threads = RuntimeError("can't start new thread")
    with mock.patch.object(threading.Thread, "start", side_effect=no_more_threads), pytest.raises(RuntimeError):
        circuit.open("unavailable")
    assert not circuit.is_open
    assert heard == []
    circuit.open("unavailable")
    back.set()
    assert closed.wait(MAX_WAIT)
    circuit.stop()
    assert [event.open for event in heard if isinstance(event, CircuitChanged)] == [True, False]


def test_observers_hear_of_an_outage_before_they_hear_of_its_end():
    """Even if the probe succeeds while the outage is still being reported."""
    heard: list[bool] = []
    probed, closed = threading.Event(), threading.Event()

    def observe(event: Any) -> None:
        if event.open:
            assert probed.wait(MAX_WAIT)
            # Time to report the end too early.
            closed.wait(0.2)
        heard.append(event.open)

    circuit = CircuitBreaker(probed.set, base=0.001, cap=0.001, observe=observe, on_close=closed.set)
    circuit.open("unavailable")
    assert closed.wait(MAX_WAIT)
    circuit.stop()
    assert heard == [True, False]
