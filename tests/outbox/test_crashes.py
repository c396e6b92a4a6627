"""Processes are killed at each dangerous point. No event is lost, duplicated or out of order."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import let_time_pass, make_due, record
from tests.support.processes import Child
from tests.support.streams import check_order, entries, entries_in_order, outbox_rows, statuses, values
from zzol_relay import Relay
from zzol_relay.telemetry import DuplicatesSuppressed, Recovered

pytestmark = pytest.mark.usefixtures("relay_tables")

CHILD = Path(__file__).with_name("child.py")


@pytest.fixture
def reach(child_env: dict[str, str], run_child: Any) -> Callable[[str, str], Child]:
    """``reach(role, point)`` starts a process that goes on until this point, and waits until it is there."""

    def start(role: str, point: str) -> Child:
        child: Child = run_child(CHILD, role, point, **child_env)
        child.wait_for_line(f"POINT {point}")
        return child

    return start


@pytest.fixture
def survivor(engine: Engine, make_relay: Any) -> Relay:
    """A relay with a poller, in another process that is not killed."""
    return make_relay(engine, [], start=False)


@pytest.fixture
def backlog(engine: Engine, producer: Relay) -> None:
    """Six events that a poller has to publish."""
    for channel in "AB":
        record(producer, engine, channel, 3)


def all_published(engine: Engine, count: int) -> Callable[[], bool]:
    return lambda: statuses(engine) == {"PUBLISHED": count}


@pytest.mark.extended
@pytest.mark.regular
@ON_ONE_DATABASE
def test_killed_before_the_commit_nothing_is_left(reach, engine, survivor, redis_client, facts):
    reach("produce", "before_commit").kill()
    survivor.start()
    facts.wait_for_beats("poller", 3)
    assert outbox_rows(engine) == []
    assert entries(redis_client) == []


@ON_ONE_DATABASE
def test_killed_before_publishing_the_poller_publishes(reach, engine, survivor, redis_client, facts):
    reach("produce", "after_commit").kill()
    assert statuses(engine) == {"PENDING": 2}
    assert entries(redis_client) == []
    # poller_delay passes.
    make_due(engine)
    survivor.start()
    facts.wait_until(all_published(engine, 2))
    assert values(redis_client) == [0, 1]
    assert {row.retry_count for row in outbox_rows(engine)} == {0}


@ON_ONE_DATABASE
def test_killed_after_publishing_the_events_are_not_added_again(reach, engine, survivor, redis_client, facts):
    reach("produce", "after_xadd").kill()
    assert statuses(engine) == {"PENDING": 2}
    before = entries(redis_client)
    assert len(before) == 2
    # poller_delay passes.
    make_due(engine)
    survivor.start()
    facts.wait_until(all_published(engine, 2))
    assert entries(redis_client) == before
    assert len(facts.of(DuplicatesSuppressed)[0].event_ids) >= 1
    assert {row.stream_entry_id for row in outbox_rows(engine)} == {e.entry_id for e in before}


@pytest.mark.usefixtures("backlog")
@pytest.mark.parametrize(("point", "hours"), [("holding", 0), ("between", 0), ("between", 23)])
def test_the_claims_of_a_killed_poller_are_recovered(reach, engine, survivor, redis_client, facts, point, hours):
    """It dies before it publishes them, or before it marks them. Hours later, they are not added again either."""
    reach("work", point).kill()
    assert statuses(engine) == {"IN_PROGRESS": 6}
    before = entries(redis_client)
    assert len(before) == {"holding": 0, "between": 6}[point]
    let_time_pass(engine, redis_client, 3600 * hours)
    survivor.start()
    facts.wait_until(all_published(engine, 6))
    found = entries_in_order(redis_client)
    assert len(found) == 6
    assert point == "holding" or found == before
    assert {row.stream_entry_id for row in outbox_rows(engine)} == {entry.entry_id for entry in found}
    assert sum(fact.count for fact in facts.wait_for(Recovered)) == 6
    assert {row.retry_count for row in outbox_rows(engine)} == {1}


@pytest.mark.usefixtures("backlog")
def test_a_poller_that_was_paused_for_too_long_changes_nothing(reach, engine, survivor, redis_client, facts):
    """Others have taken over its events meanwhile."""
    child = reach("work", "paused")
    os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WNOWAIT)
    survivor.start()
    facts.wait_until(all_published(engine, 6))
    before, rows = entries(redis_client), outbox_rows(engine)
    child.kill(signal.SIGCONT)
    assert child.wait_for_line("SETTLED") == "SETTLED 0"
    assert entries(redis_client) == before
    assert outbox_rows(engine) == rows
    check_order(before)
