"""Consumers on SQLite, which the examples use on a machine without a database server."""

import pytest

from tests.support.consumers import FAST, ORDERS, Effects, order, record, write
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter


@pytest.mark.parametrize("given", ["url", "engine"])
def test_a_consumer_handles_fails_and_replays(given, sqlite_url, sqlite_engine, make_relay):
    effects = Effects(sqlite_engine)
    relay = make_relay(sqlite_url if given == "url" else sqlite_engine, [ORDERS], start=False, **FAST)

    @relay.consumer("billing", stream="orders", max_attempts=1)
    def handle(session, event):
        write(session, event)
        if event.data == 1 and not event.replayed:
            raise RuntimeError("not yet")

    relay.start()
    record(relay, sqlite_engine, [order("A", 1), order("A", 2)])
    wait_until(lambda: 2 in effects.of("A"))
    assert effects.of("A") == [2]

    assert relay.consumer_dead_letters.replay(DeadLetterFilter(), out_of_order=True) == 1
    wait_until(lambda: effects.of("A") == [2, 1])
