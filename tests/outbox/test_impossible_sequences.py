"""Rows with the sequence 0, which release 1.0.0 writes if the table of channels has a trigger."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute, record
from tests.support.streams import entries, outbox_rows, statuses
from tests.support.waiting import wait_until
from zzol_relay.telemetry import DataLossDetected, DeadLettered

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


@pytest.mark.parametrize("policy", ["skip", "block"])
@pytest.mark.parametrize("lost", [1, 2])
def test_a_row_with_sequence_number_zero_becomes_a_dead_letter_once_and_its_channel_goes_on(
    policy, lost, engine, producer, make_relay, redis_client, facts, caplog
):
    events = record(producer, engine, count=3)
    execute(engine, f"UPDATE zzol_outbox_event SET sequence = 0, prev_sequence = -1 WHERE sequence = {lost}")
    make_relay(engine, on_dead_letter=policy)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2, "DEAD_LETTER": 1})
    facts.wait_for(DeadLettered)
    assert [fact.event_id for fact in facts.of(DeadLettered)] == [events[lost - 1].event_id]
    assert "sequence is 0" in outbox_rows(engine)[lost - 1].last_error
    assert [entry.sequence for entry in entries(redis_client)] == [n for n in (1, 2, 3) if n != lost]
    assert facts.of(DataLossDetected) == []
    assert "the database is behind Redis" not in caplog.text
