"""Several threads of one process write its heartbeat: the periodic job, a move of Redis, and ``Relay.beat()``."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from unittest import mock

import pytest

from tests.support.consumers import write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import MAX_WAIT
from zzol_relay import Stream
from zzol_relay.app.internals import process_of

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended, ON_ONE_DATABASE]

LOCK_TIMEOUT = "zzol_relay.app.process._HEARTBEAT_LOCK_TIMEOUT_SECONDS"


@pytest.fixture
def relay(engine, make_relay):
    return make_relay(engine, [Stream(name="room", groups=True)], start=False)


@contextmanager
def delayed_heartbeat(relay):
    """One thread has collected a heartbeat, and writes it when the block ends. Yields a pool with a free thread."""
    store = process_of(relay).instances
    beat = store.beat
    is_collected = threading.Event()
    may_write = threading.Event()

    def delay_the_first(*args):
        if not is_collected.is_set():
            is_collected.set()
            assert may_write.wait(2 * MAX_WAIT)
        beat(*args)

    with mock.patch.object(store, "beat", delay_the_first), ThreadPoolExecutor(2) as pool:
        delayed = pool.submit(relay.beat)
        try:
            assert is_collected.wait(MAX_WAIT)
            yield pool
        finally:
            may_write.set()
        delayed.result(MAX_WAIT)


def reported_consumers(relay):
    (instance,) = relay.status().instances
    return list(instance.declares("consumers"))


def test_an_older_heartbeat_does_not_overwrite_a_newer_one(relay, monkeypatch):
    monkeypatch.setattr(LOCK_TIMEOUT, MAX_WAIT)
    relay.beat()
    with delayed_heartbeat(relay) as pool:
        relay.consumer("billing", stream="room")(write)
        newer = pool.submit(relay.beat)
        # It gets the time to overtake, which it must not do.
        wait([newer], timeout=0.3)
    newer.result()
    assert reported_consumers(relay) == ["billing"]


def test_a_write_that_hangs_does_not_block_later_heartbeats(relay):
    with delayed_heartbeat(relay) as pool:
        relay.consumer("billing", stream="room")(write)
        pool.submit(relay.beat).result(MAX_WAIT)
        assert reported_consumers(relay) == ["billing"]
