"""Rows that another poller has locked or claimed hold up no others, and are left to that poller."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, event, text

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.outbox import column, execute, make_dead, make_due, record
from tests.support.streams import entries, outbox_rows
from zzol_relay import Settings
from zzol_relay.outbox.sql.poller.claims import Claim, ClaimStore
from zzol_relay.outbox.sql.poller.parking import Hold

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_MARIADB_11_TOO]

OTHER_SHARD_IS_DOWN = [Hold("outage", stream_key="zzol:{chat:0}")]
"""With a hold, a claim first reads the ids of its rows, and then locks them by id."""


@contextmanager
def locked(engine: Engine, where: str) -> Iterator[None]:
    """Lock one row, like a process that is frozen in a transaction."""
    (id_,) = column(engine, f"SELECT id FROM zzol_outbox_event WHERE {where}")
    with engine.connect() as other:
        other.execute(text(f"SELECT id FROM zzol_outbox_event WHERE id = {id_} FOR UPDATE"))
        yield


def positions(claim: Claim) -> list[tuple[str, int | None]]:
    return [(row.event.channel, row.event.sequence) for row in claim.rows]


def test_the_poller_publishes_the_events_behind_a_locked_one(producer, worker, engine, redis_client):
    record(producer, engine, "A")
    record(producer, engine, "B")
    with locked(engine, "channel = 'room:A'"):
        assert worker.run_once() == 1
        assert [entry.subject for entry in entries(redis_client)] == ["room:B"]
    assert worker.run_once() == 1


def test_a_claim_with_a_hold_takes_the_rows_behind_a_locked_one(producer, engine, claims):
    record(producer, engine, "A")
    record(producer, engine, "B")
    with locked(engine, "channel = 'room:A'"):
        assert positions(claims.claim(holds=OTHER_SHARD_IS_DOWN)) == [("room:B", 1)]


def test_a_claim_leaves_out_a_row_that_became_a_dead_letter_after_it_was_read(producer, engine, claims, database):
    record(producer, engine, "A")
    record(producer, engine, "B")
    reads = []

    def fail_after_the_first_read(connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
        if "zzol_outbox_event" in statement and not reads:
            reads.append(statement)
            make_dead(engine, "channel = 'room:A'")

    event.listen(database.engine, "after_cursor_execute", fail_after_the_first_read)
    assert positions(claims.claim(holds=OTHER_SHARD_IS_DOWN)) == [("room:B", 1)]


def test_a_locked_row_does_not_hold_up_the_recovery_of_other_claims(producer, worker, engine, claims):
    record(producer, engine, "A")
    record(producer, engine, "B")
    claims.claim()
    make_due(engine)
    with locked(engine, "channel = 'room:A'"):
        assert worker.recover() == 1
    assert outbox_rows(engine, "channel, status") == [("room:A", "IN_PROGRESS"), ("room:B", "PENDING")]


def test_a_claim_is_not_recovered_before_its_lease_ends(producer, worker, engine, claims):
    """Each recovery costs an attempt, so the events of a healthy poller would become dead letters."""
    record(producer, engine)
    claims.claim()
    assert worker.recover() == 0
    assert outbox_rows(engine, "status, retry_count") == [("IN_PROGRESS", 0)]


def test_postponed_rows_come_to_the_front_although_one_of_them_is_locked(producer, engine, database):
    claims = ClaimStore(database, Settings(batch_rows=2), b"c" * 16)
    record(producer, engine, "A", 4)
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 1 SECOND WHERE sequence > 2")
    with locked(engine, "sequence = 2"):
        assert claims.claim().has_requeued
        assert positions(claims.claim()) == [("room:A", 1)]
