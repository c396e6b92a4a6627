"""Concurrent failures and retries share their transactions, and each still gets its own outcome."""

import asyncio

import pytest

from tests.support.consumers import add_entry, group_is_done, inbox
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter
from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.consumers.calls.inbox import CallInbox
from zzol_relay.consumers.combiner import Combiner
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.tasks.execution import TaskExecution

pytestmark = pytest.mark.locks_and_plans


class Divider:
    def __init__(self):
        self.groups = []
        self.gate = asyncio.Event()

    async def __call__(self, numbers):
        self.groups.append(list(numbers))
        await self.gate.wait()
        return [60 // number for number in numbers]


async def start(combiner, *numbers):
    callers = [asyncio.create_task(combiner.run(number)) for number in numbers]
    await asyncio.sleep(0)
    return callers


async def test_only_items_that_have_to_wait_share_a_call():
    work = Divider()
    callers = await start(Combiner(work, 2), 1, 2, 3, 4, 5)
    work.gate.set()
    assert await asyncio.gather(*callers) == [60, 30, 20, 15, 12]
    assert work.groups == [[1], [2], [3, 4, 5]]


async def test_an_error_reaches_only_the_caller_that_caused_it():
    work = Divider()
    callers = await start(Combiner(work), 1, 2, 0, 3)
    work.gate.set()
    first, second, error, third = await asyncio.gather(*callers, return_exceptions=True)
    assert (first, second, type(error), third) == (60, 30, ZeroDivisionError, 20)


@pytest.mark.parametrize("canceled", [1, 2])
async def test_a_canceled_caller_leaves_the_others_their_results(canceled):
    work = Divider()
    callers = await start(Combiner(work), 1, 2, 3, 4)
    callers[0].cancel()
    while len(work.groups) < 2:
        await asyncio.sleep(0)
    callers[canceled].cancel()
    work.gate.set()
    assert await asyncio.gather(callers[3 - canceled], callers[3]) == [60 // (4 - canceled), 15]


def group_sizes(monkeypatch, owner, name):
    sizes = []
    method = getattr(owner, name)

    def spy(self, items):
        sizes.append(len(items))
        return method(self, items)

    monkeypatch.setattr(owner, name, spy)
    return sizes


@pytest.fixture
def retry_together(start_task, engine, redis_client):
    """Fails an event for each of 30 keys, retries them all at once, and expects one more call for each."""
    calls = []
    all_called = asyncio.Barrier(30)

    async def function(event):
        calls.append(event.data)
        if len(calls) <= 30:
            await all_called.wait()
            raise KeyError(event.data)

    def run(keys):
        for number, key in enumerate(keys):
            add_entry(redis_client, key, number, sequence=key and 1)
        relay = start_task(function, concurrency=50, retry_delay=600.0, retry_delay_max=600.0)
        wait_until(lambda: len(relay.retries.list()) == 30)
        assert relay.retries.retry(DeadLetterFilter()) == 30
        wait_until(lambda: group_is_done(redis_client))
        assert sorted(calls) == sorted([*range(30)] * 2)
        assert inbox(engine) == {"applied": 30}

    return run


def test_a_backlog_of_retries_shares_transactions(retry_together, engine, monkeypatch):
    recorded = group_sizes(monkeypatch, CallInbox, "record")
    in_watermark = group_sizes(monkeypatch, ConsumerSafeguards, "committed")
    sizes = {"record": [], "mark_running": []}
    for name, seen in sizes.items():
        method = getattr(FailedAttempts, name)

        def spy(self, consumer, items, *others, method=method, seen=seen):
            seen.append(len(items))
            return method(self, consumer, items, *others)

        monkeypatch.setattr(FailedAttempts, name, spy)
    retry_together(map(str, range(30)))
    assert column(engine, "SELECT outcome FROM zzol_relay_job_item") == ["succeeded"] * 30
    assert column(engine, "SELECT DISTINCT running_until FROM zzol_relay_failure") == [None]
    assert [(sum(seen), len(seen) < 30) for seen in sizes.values()] == [(30, True)] * 2
    # A shared record is one commit, or its events would push other commits out of the watermark.
    assert max(in_watermark) == max(recorded) > 1


def test_retries_without_a_key_share_no_check_with_those_that_need_a_lock(retry_together, monkeypatch):
    kinds = set()
    check = CallInbox.check

    def spy(self, batches):
        kinds.add(frozenset(":" in batch.lane for batch in batches))
        return check(self, batches)

    monkeypatch.setattr(CallInbox, "check", spy)
    retry_together(str(number) if number % 2 else None for number in range(30))
    assert kinds == {frozenset([True]), frozenset([False])}


def test_no_result_is_remembered_once_its_record_has_succeeded_alone(retry_together, monkeypatch):
    executions = set()
    record = CallInbox.record
    remember = TaskExecution._remember

    async def refuse_groups(self, parts):
        if len(parts) > 1:
            raise OSError("no groups")
        return await record(self, parts)

    monkeypatch.setattr(CallInbox, "record", refuse_groups)
    monkeypatch.setattr(
        TaskExecution, "_remember", lambda self, *result: executions.add(self) or remember(self, *result)
    )
    retry_together(map(str, range(30)))
    assert [execution.results._results for execution in executions] == [{}]
