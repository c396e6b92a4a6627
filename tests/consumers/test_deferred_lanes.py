"""Channels with only ignored events wait briefly, and share a transaction. Nothing else waits for them."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from sqlalchemy import event as events

from tests.support.consumers import KEY, add_numbers, group_info, group_is_done, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import RetryLater
from zzol_relay.consumers.runner import ConsumerRunner
from zzol_relay.consumers.transactions.transaction import Transaction
from zzol_relay.telemetry import ConsumerFailed, ConsumerHandled
from zzol_relay.testing import run_consumers

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects")]

CHECKPOINTS = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:%' ORDER BY channel"


@pytest.fixture
def transactions(monkeypatch):
    """For each transaction, the number of entries of each of its channels."""
    found = []
    lock = Transaction.lock
    open_if_next = Transaction._open_if_next

    def note(transaction, lanes):
        found.append([len(lane.arrivals) for lane in lanes])
        lock(transaction, lanes)

    def note_lone(*arguments):
        if progress := open_if_next(*arguments):
            found.append([1])
        return progress

    monkeypatch.setattr(Transaction, "lock", note)
    monkeypatch.setattr(Transaction, "_open_if_next", note_lone)
    return found


@pytest.fixture
def start(start_consumer, monkeypatch):
    """Starts a consumer for which ignored events never become due by time."""
    monkeypatch.setattr("zzol_relay.consumers.scheduling.deferred_lanes.DEFER_SECONDS", 3600)

    def run(handler=write, declare=(), **settings):
        return start_consumer(handler, declare={"types": ["order.paid"], **dict(declare)}, **settings)

    return run


@pytest.fixture
def ignore(redis_client):
    """Sends ignored events, and waits until the consumer has read them."""

    def send(channel, *numbers):
        *_, last = add_numbers(redis_client, channel, numbers, type="other")
        wait_until(lambda: (group_info(redis_client) or {}).get("last-delivered-id") == last)

    return send


def test_deferred_lanes_share_one_transaction_when_their_delay_ends(start_consumer, redis_client, engine, transactions):
    for channel in "ABC":
        add_numbers(redis_client, channel, [1, 2], type="other")
    start_consumer(declare={"types": ["order.paid"], "own_transaction": True})
    wait_until(lambda: group_is_done(redis_client))
    assert (transactions, column(engine, CHECKPOINTS)) == ([[2, 2, 2]], [2, 2, 2])


@pytest.mark.extended
@pytest.mark.parametrize("own_transaction", [False, True])
def test_a_wanted_event_ends_the_wait_of_its_channel(own_transaction, start, ignore, redis_client, transactions):
    seen = []
    start(lambda session, event: seen.append((event.sequence, event.gap)), {"own_transaction": own_transaction})
    ignore("B", 1)
    for ignored, wanted in [((1, 2), 3), ((5,), 6)]:
        ignore("A", *ignored)
        add_numbers(redis_client, "A", [wanted])
        wait_until(lambda: len(pending(redis_client)) == 1)
    assert (seen, transactions) == ([(3, False), (6, True)], [[3], [2]])


def raises(session):
    raise ValueError("not now")


def fails_in_commit(session):
    events.listen(session, "before_commit", raises)


@pytest.mark.extended
@pytest.mark.parametrize("fail", [raises, fails_in_commit])
def test_a_failure_behind_them_counts_as_it_does_alone(fail, start, ignore, redis_client, engine):
    deliveries = []

    def handler(session, event):
        deliveries.append(event.deliveries)
        fail(session)

    relay = start(handler, retry_delay=600.0, retry_delay_max=600.0)
    ignore("A", 1, 2)
    add_numbers(redis_client, "A", [3])
    relay.facts.wait_for(ConsumerFailed)
    wait_until(lambda: len(pending(redis_client)) == 1)
    assert (deliveries, column(engine, CHECKPOINTS)) == ([1], [2])


def test_ignored_events_are_acknowledged_while_a_later_event_waits(start, ignore, redis_client):
    def handler(session, event):
        raise RetryLater("closed", after=3600)

    start(handler)
    ignore("A", 1, 2)
    waiting = add_numbers(redis_client, "A", [3])
    wait_until(lambda: [each["message_id"] for each in pending(redis_client)] == waiting)


@pytest.mark.extended
@pytest.mark.parametrize("channels", [1, 150])
@pytest.mark.parametrize("capacity", [1, 10, 1000])
def test_deferred_lanes_leave_room_for_wanted_events(capacity, channels, start, redis_client, effects):
    for channel in range(channels):
        add_numbers(redis_client, str(channel), range(1, 1 + 150 // channels), type="other")
    add_numbers(redis_client, "A", [1])
    start(consumer_capacity=capacity)
    effects.wait_for(1)
    wait_until(lambda: len(pending(redis_client)) < 64)


@pytest.mark.extended
def test_a_stop_finishes_them_at_once(start, ignore, redis_client, engine):
    relay = start()
    ignore("A", 1, 2)
    ignore("B", 1)
    add_numbers(redis_client, "C", [1])
    relay.facts.wait_for(ConsumerHandled)
    relay.stop()
    assert (pending(redis_client), column(engine, CHECKPOINTS)) == ([], [2, 1, 1])


@pytest.mark.extended
def test_a_stop_in_a_pause_refunds_them_and_the_next_process_does_not_wait(
    start, ignore, redis_client, effects, engine
):
    relay = start()
    ignore("A", 1, 2)
    add_numbers(redis_client, "B", [1])
    effects.wait_for(1)
    with mock.patch.object(ConsumerRunner, "is_paused", return_value=True):
        relay.stop()
    assert [each["times_delivered"] for each in pending(redis_client)] == [0, 0]
    start()
    wait_until(lambda: group_is_done(redis_client))
    assert column(engine, CHECKPOINTS) == [2, 1]


def test_crashes_of_other_handlers_make_no_dead_letter_of_one(start, redis_client, engine):
    ids = add_numbers(redis_client, "A", [1], type="other")
    redis_client.xgroup_create(KEY, "billing", "$")
    redis_client.xclaim(KEY, "billing", "crashed", 0, ids, retrycount=20, force=True)
    relay = start()
    wait_until(lambda: group_is_done(redis_client))
    assert (relay.consumer_dead_letters.list(), column(engine, CHECKPOINTS)) == ([], [1])


@pytest.mark.extended
def test_run_consumers_does_not_wait(start, ignore, engine):
    relay = start()
    ignore("A", 1)
    asyncio.run(run_consumers(relay, timeout=40))
    assert column(engine, CHECKPOINTS) == [1]


@pytest.mark.extended
def test_events_that_are_left_to_a_newer_release_are_listed_at_once(start, ignore):
    relay = start(declare={"unknown": "leave"})
    ignore("A", 1)
    wait_until(relay.retries.list)
    assert [each.channel for each in relay.retries.list()] == ["orders:A"]


@pytest.mark.extended
def test_deferred_lanes_finish_under_a_frozen_clock(start_consumer, redis_client, monkeypatch):
    """Like ``freeze_time(real_asyncio=True)``, where only the event loop's clock runs."""
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lanes.time", SimpleNamespace(monotonic=lambda: 0.0))
    add_numbers(redis_client, "A", [1], type="other")
    start_consumer(declare={"types": ["order.paid"]})
    wait_until(lambda: group_is_done(redis_client))
