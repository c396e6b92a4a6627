"""A replay from the outbox leaves no older dead letter behind that can still be applied in order."""

import pytest

from tests.support.outbox import column, execute, make_dead, record
from zzol_relay import DeadLetterFilter

pytestmark = pytest.mark.usefixtures("relay_tables")

DEAD = "SELECT sequence FROM zzol_outbox_event WHERE status = 'DEAD_LETTER' ORDER BY sequence"


def test_a_later_letter_waits_until_the_older_ones_are_resolved(producer, engine):
    first, second, third = (event.event_id for event in record(producer, engine, count=3))
    make_dead(engine)
    assert producer.dead_letters.replay([first, third]) == 1
    assert column(engine, DEAD) == [2, 3]
    producer.dead_letters.discard([second])
    assert producer.dead_letters.replay([third]) == 1


@pytest.mark.parametrize("between", ["PUBLISHED", "DISCARDED"])
def test_an_event_in_between_that_no_consumer_has_applied_hides_nothing(between, producer, engine):
    *_, third = record(producer, engine, count=3)
    make_dead(engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = :status WHERE sequence = 2", status=between)
    assert producer.dead_letters.replay([third.event_id]) == 0


def test_an_overtaken_letter_holds_back_nothing(producer, engine):
    *_, third = record(producer, engine, count=3)
    make_dead(engine, "sequence != 2")
    execute(
        engine,
        "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
        " VALUES ('billing', 'room:A', 2, UTC_TIMESTAMP())",
    )
    assert producer.dead_letters.replay([third.event_id]) == 1


@pytest.mark.parametrize("by_filter", [True, False])
def test_selected_letters_in_later_batches_hold_back_nothing(by_filter, producer, engine, monkeypatch):
    for module in ("failure_list", "outbox_list"):
        monkeypatch.setattr(f"zzol_relay.dead_letters.sql.{module}.BATCH", 2)
    events = record(producer, engine, count=7)
    for sequence in range(1, 8):
        make_dead(engine, f"sequence = {sequence}", ago=sequence)
    which = DeadLetterFilter() if by_filter else [event.event_id for event in reversed(events)]
    assert producer.dead_letters.replay(which) == 7
