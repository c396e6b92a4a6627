"""The outbox works without recovery, and a ``Relay`` never runs without it."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute, record
from tests.support.streams import outbox_rows, statuses
from zzol_relay.outbox.safeguards import Safeguards

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def bare_outbox(worker):
    outbox = worker._process.outbox
    outbox.plug_in(Safeguards())
    return outbox


def test_a_relay_has_recovery_also_after_a_fork(worker):
    worker.after_fork()
    assert worker._process.outbox._delivery.safeguards is worker._process.recovery


@pytest.mark.extended
def test_by_itself_the_outbox_passes_a_discarded_event(bare_outbox, producer, engine):
    record(producer, engine, "A")
    assert bare_outbox.publish_due() == 1
    record(producer, engine, "A", 2)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DISCARDED' WHERE sequence = 2")
    assert bare_outbox.publish_due() == 1
    assert statuses(engine) == {"PUBLISHED": 2, "DISCARDED": 1}


@pytest.mark.extended
def test_by_itself_the_outbox_makes_a_dead_letter_of_a_used_sequence(bare_outbox, producer, engine):
    record(producer, engine, "A", 2)
    assert bare_outbox.publish_due() == 2
    execute(engine, "DELETE FROM zzol_outbox_event")
    execute(engine, "DELETE FROM zzol_outbox_channel")
    record(producer, engine, "A")
    assert bare_outbox.publish_due() == 0
    (row,) = outbox_rows(engine)
    assert row.status == "DEAD_LETTER"
    assert "its sequence is 1, but Redis already has 2" in row.last_error
