"""While events are waiting, a thread runs one transaction after another without returning to the event loop."""

import contextvars
import threading

import pytest

from tests.support.consumers import add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay.consumers.execution import Execution

pytestmark = ON_ONE_DATABASE

TENANT = contextvars.ContextVar("tenant", default=None)


@pytest.fixture(autouse=True)
def _endless_series(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.execution.BATCH_BUDGET_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lanes.SLOW_HANDLER_SECONDS", 600)


def test_one_hand_off_serves_many_events_each_with_its_own_transaction_and_context(
    start_consumer, redis_client, effects, monkeypatch
):
    hand_offs = []
    run = Execution.run
    monkeypatch.setattr(Execution, "run", lambda *arguments: hand_offs.append(1) or run(*arguments))
    seen = []

    def handler(session, event):
        seen.append((effects.count(), TENANT.get()))
        TENANT.set(event.key)
        write(session, event)

    for channel in "ABCDE":
        add_numbers(redis_client, channel, [1])
    start_consumer(handler, consumer_concurrency=1)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == [(committed, None) for committed in range(5)]
    assert len(hand_offs) == 1


def test_a_handler_that_hangs_holds_up_neither_earlier_nor_later_channels(start_consumer, redis_client, effects):
    b_has_begun, c_has_begun, c_may_end = (threading.Event() for _ in range(3))

    def handler(session, event):
        write(session, event)
        if (event.key, event.data) == ("A", 1):
            b_has_begun.wait(MAX_WAIT)
        elif event.key == "B":
            # Keep the second thread busy until the first has moved on from A to C.
            b_has_begun.set()
            c_has_begun.wait(MAX_WAIT)
        elif event.key == "C":
            c_has_begun.set()
            c_may_end.wait(MAX_WAIT)

    for channel in "ABCD":
        add_numbers(redis_client, channel, [1])
    add_numbers(redis_client, "A", [2])
    start_consumer(handler, consumer_concurrency=2)
    effects.wait_for(4)
    assert sorted(effects.all()) == [("A", 1), ("A", 2), ("B", 1), ("D", 1)]
    c_may_end.set()
    effects.wait_for(5)


def test_a_failure_concerns_only_its_own_event(start_consumer, redis_client, effects):
    calls = []

    def handler(session, event):
        calls.append(event.key)
        write(session, event)
        if calls == ["A", "B", "C"]:
            raise ValueError

    for channel in "ABCD":
        add_numbers(redis_client, channel, [1])
    start_consumer(handler, consumer_concurrency=1)
    wait_until(lambda: group_is_done(redis_client))
    assert sorted(calls) == ["A", "B", "C", "C", "D"]
    assert sorted(effects.all()) == [(channel, 1) for channel in "ABCD"]
