"""An ID selects only the row that it names, although MySQL converts any text to a number."""

import uuid

import pytest

from tests.support.outbox import add_consumer_dead_letter, column, make_dead, record
from tests.support.undone import add_undone
from zzol_relay import DeadLetterError

pytestmark = pytest.mark.usefixtures("relay_tables")

EVENT_ID = "01a2b3c4-0000-7000-8000-000000000002"
DISCARDED = "SELECT id FROM zzol_inbox_dead_letter WHERE status = 'DISCARDED' ORDER BY id"


def test_an_event_id_is_no_row_number(producer, engine):
    add_consumer_dead_letter(engine, 1)
    add_undone(engine, 1)
    letters = producer.consumer_dead_letters
    for which in ([EVENT_ID], EVENT_ID, [uuid.UUID(bytes=b"1" + b"x" * 15)], ["1-0"], ["1,2"], ["1e0"], ["9" * 32]):
        assert letters.replay(which) == 0, which
        assert letters.discard(which) == 0, which
        assert producer.undone_events.discard(which) == 0, which
    with pytest.raises(DeadLetterError):
        letters.list(after=EVENT_ID)


def test_digits_are_a_row_number(producer, engine):
    for number in (1, 2, 3, 4, 5, 6, 12):
        add_consumer_dead_letter(engine, number)
    letters = producer.consumer_dead_letters
    assert letters.discard("12") == 1
    assert letters.discard(["3", " 4\n", b"5", "6.0", EVENT_ID]) == 4
    assert column(engine, DISCARDED) == [3, 4, 5, 6, 12]
    assert [each.id for each in letters.list(after="1")] == [2]


def test_the_rows_of_a_query_for_ids_are_row_numbers(producer, engine):
    for number in (1, 2, 3):
        add_consumer_dead_letter(engine, number)
    assert producer.consumer_dead_letters.discard(((2,), ("3",), (EVENT_ID,), (1, 2))) == 2
    assert column(engine, DISCARDED) == [2, 3]


def test_a_row_number_is_no_event_id(producer, engine):
    record(producer, engine, "A", 2)
    make_dead(engine)
    assert producer.dead_letters.discard([0, 1]) == 0
