"""Applied events share an acknowledgement. Nothing waits for it, and no event loses an attempt through it."""

import asyncio
from unittest import mock

import pytest

from tests.support.consumers import KEY, add_entry, add_numbers, group_is_done, pending
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.consumers import acknowledgements
from zzol_relay.consumers.redis.group import Received
from zzol_relay.telemetry import ConsumerHandled, EntriesTakenOver
from zzol_relay.testing import run_consumers


@pytest.fixture
def endless_interval(monkeypatch):
    monkeypatch.setattr(acknowledgements, "_INTERVAL_SECONDS", 3600)


@pytest.fixture
def holding(endless_interval, effects, start_consumer, redis_client):
    """A relay that has applied three events, and acknowledged only the first."""
    relay = start_consumer()
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    for number in (2, 3):
        add_numbers(redis_client, "A", [number])
        wait_until(lambda number=number: len(relay.facts.of(ConsumerHandled)) == number)
    assert len(pending(redis_client)) == 2
    return relay


@ON_ONE_DATABASE
def test_a_stop_acknowledges_them(holding, redis_client):
    holding.stop()
    assert pending(redis_client) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_process_does_not_take_them_over_from_itself(holding, redis_client):
    def claims():
        return redis_client.info("commandstats")["cmdstat_xpending"]["calls"]

    before = claims()
    wait_until(lambda: claims() >= before + 3)
    assert (holding.facts.of(EntriesTakenOver), len(pending(redis_client))) == ([], 2)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_handover_acknowledges_them_first(holding, redis_client):
    now, _ = redis_client.time()
    redis_client.zadd(f"{KEY}:group:billing:members", {"0-older": (now + 60) * 1000})
    wait_until(lambda: not redis_client.exists(f"{KEY}:group:billing:turn"))
    assert pending(redis_client) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_test_helper_does_not_wait_for_them(holding, redis_client):
    asyncio.run(run_consumers(holding))
    assert pending(redis_client) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_entry_that_was_not_applied_does_not_wait(holding, redis_client, effects):
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [1, 2, 3]


@pytest.mark.parametrize(
    ("deliveries", "is_frozen", "expected"),
    [(1, False, 1), (2, False, 3), (1, True, 3)],
    ids=["new", "again", "frozen"],
)
async def test_a_redelivery_or_a_frozen_clock_means_no_wait(deliveries, is_frozen, expected, endless_interval):
    group = mock.AsyncMock()
    acks = acknowledgements.Acknowledgements(group, mock.Mock(), mock.AsyncMock())
    loop = asyncio.get_running_loop()
    now = loop.time()
    with mock.patch.object(loop, "time", (lambda: now) if is_frozen else loop.time):
        task = asyncio.create_task(acks.keep_flushing())
        for number in range(3):
            acks.add(Received(KEY, f"1-{number}", None, deliveries), is_applied=True)
            await asyncio.sleep(0)
        task.cancel()
    await asyncio.wait([task])
    assert group.ack.await_count == expected


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_direct_event_does_not_wait(holding, redis_client, effects):
    add_entry(redis_client, "B", 7)
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("B") == [7]
