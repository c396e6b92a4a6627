"""Finding the letters that hold others back doesn't fetch a whole channel's."""

import pytest
from sqlalchemy import event

from tests.support.dead_letter_rows import add_dead_letters
from tests.support.outbox import execute
from zzol_relay.app.internals import process_of
from zzol_relay.dead_letters.sql.older_letters import Selected
from zzol_relay.operations.advice import Advisor

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def fetched(producer, engine):
    """Adds 300 dead letters to one channel. Returns a list that gets the number of rows of each query."""
    add_dead_letters(engine, ["KeyError"] * 300)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET channel = 'orders:A', sequence = id, replays = 1")
    counts = []

    @event.listens_for(process_of(producer).database.engine, "after_cursor_execute")
    def count(connection, cursor, *rest):
        counts.append(cursor.rowcount)

    return counts


def test_a_replay_fetches_no_later_letters(producer, fetched):
    older = producer.consumer_dead_letters.store.older([Selected(2, "billing", "orders:A", 2)])
    assert (older.held, older.older, sum(fetched)) == ([2], [1], 1)


def test_a_list_marks_held_letters_without_fetching_the_others(producer, fetched):
    letters = producer.consumer_dead_letters.store.by_row_numbers([1, 2, 300])
    attempts = Advisor(process_of(producer).database, producer.settings).attempts(letters)
    assert [attempts[number].is_held for number in (1, 2, 300)] == [False, True, True]
    assert max(fetched) == 3
