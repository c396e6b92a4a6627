"""Events that may have crashed a process run one at a time, so that the next crash is blamed on the right one."""

import threading

import pytest

from tests.support.consumers import FAST, KEY, ORDERS, add_numbers, group_is_done, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import MAX_WAIT, wait_until

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def after_two_crashes(client, channels, groups=("billing",)):
    ids = [add_numbers(client, channel, [1])[0] for channel in channels]
    for group in groups:
        client.xgroup_create(KEY, group, "0")
        client.xreadgroup(group, "crashed", {KEY: ">"})
        client.xclaim(KEY, group, "crashed", 0, ids, retrycount=2, justid=True)


def test_a_crash_would_cost_only_one_suspect_of_all_consumers_an_attempt(make_relay, engine, redis_client, effects):
    groups = ("billing", "mails")
    after_two_crashes(redis_client, "ABCDEF", groups)
    running, may_end = [], threading.Event()

    def handler(session, event):
        if event.key != "new":
            running.append(event.key)
            assert may_end.wait(MAX_WAIT)
        write(session, event)

    relay = make_relay(engine, [ORDERS], start=False, **FAST)
    for group in groups:
        relay.consumer(group, stream="orders", max_attempts=3)(handler)
    relay.start()
    try:
        wait_until(lambda: running)
        add_numbers(redis_client, "new", [1])
        effects.wait_for(2)
        deliveries = [entry["times_delivered"] for group in groups for entry in pending(redis_client, group)]
        assert (len(running), deliveries.count(3)) == (1, 1)
    finally:
        may_end.set()
    effects.wait_for(14)


@pytest.mark.extended
def test_a_suspect_that_hangs_blocks_the_others_only_until_a_timeout(
    start_consumer, redis_client, effects, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.scheduling.crash_isolation.ISOLATION_SECONDS", 0.05)
    after_two_crashes(redis_client, "ABC")
    may_end = threading.Event()

    def handler(session, event):
        if event.key == "A":
            assert may_end.wait(MAX_WAIT)
        write(session, event)

    start_consumer(handler)
    try:
        effects.wait_for(2)
    finally:
        may_end.set()
    effects.wait_for(3)


@pytest.mark.extended
def test_ordinary_retries_run_concurrently(start_consumer, redis_client, effects):
    both_run = threading.Barrier(2)

    def handler(session, event):
        if event.deliveries < 4:
            raise ValueError("not yet")
        both_run.wait(MAX_WAIT / 2)
        write(session, event)

    after_two_crashes(redis_client, "AB")
    start_consumer(handler, max_attempts=4)
    wait_until(lambda: group_is_done(redis_client))
    assert effects.count() == 2
