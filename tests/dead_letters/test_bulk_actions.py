"""Replays and discards of many dead letters: their order, their cost, and the limit of replays."""

import pytest

from tests.support.dead_letter_rows import add_dead_letters
from tests.support.outbox import column, execute, make_dead, record
from tests.support.rows import rows_read
from zzol_relay import DeadLetterFilter

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.mark.parametrize("by_filter", [True, False])
@pytest.mark.parametrize("table", ["zzol_outbox_event", "zzol_inbox_dead_letter"])
def test_a_dead_letter_at_the_limit_of_replays_is_skipped(producer, engine, caplog, table, by_filter):
    if table == "zzol_outbox_event":
        letters = producer.dead_letters
        ids = [each.event_id for each in record(producer, engine, "A", 3)]
        make_dead(engine)
    else:
        letters = producer.consumer_dead_letters
        ids = [1, 2, 3]
        add_dead_letters(engine, ["no"] * 3)
    execute(engine, f"UPDATE {table} SET replays = 32766")
    execute(engine, f"UPDATE {table} SET replays = 32767 ORDER BY id LIMIT 1")
    assert letters.replay(DeadLetterFilter() if by_filter else ids, limit=2) == 2
    assert column(engine, f"SELECT status FROM {table} ORDER BY id") == ["DEAD_LETTER", "PENDING", "PENDING"]
    assert [each.dead_letter for each in caplog.records if "limit of replays" in each.message] == [str(ids[0])]
    assert letters.discard(DeadLetterFilter()) == 1


@pytest.mark.extended
@pytest.mark.parametrize("which", [DeadLetterFilter(), list(range(600, 0, -1))], ids=["filter", "ids"])
def test_no_dead_letter_is_pending_before_an_older_one(producer, engine, which):
    add_dead_letters(engine, ["no"] * 600)
    newest = []

    def note(moved):
        newest.extend(column(engine, "SELECT MAX(id) FROM zzol_inbox_dead_letter WHERE status = 'PENDING'"))

    producer.consumer_dead_letters.replay(which, progress=note)
    assert newest == [500, 600]


@pytest.mark.release
@pytest.mark.parametrize("consumer", [None, "billing"])
def test_an_action_reads_a_few_rows_for_each_dead_letter(make_relay, engine, consumer):
    relay = make_relay(engine, [], worker=False, start=False, database_pool=1)
    letters = relay.consumer_dead_letters
    add_dead_letters(engine, ["old"] * 15_000 + ["new"] * 15_000)
    assert rows_read(relay, lambda: letters.discard(DeadLetterFilter(error="old", consumer=consumer))) < 15_000 * 10
    assert rows_read(relay, lambda: letters.replay(DeadLetterFilter(consumer=consumer))) < 15_000 * 7
    assert letters.count() == 0


def test_a_search_in_several_statements_skips_no_dead_letter(producer, engine):
    """With a limit of 1, the first statement reads two rows."""
    add_dead_letters(engine, ["other", "other", "wanted", "other"])
    producer.consumer_dead_letters.discard(DeadLetterFilter(error="wanted"), limit=1)
    assert column(engine, "SELECT id FROM zzol_inbox_dead_letter WHERE status = 'DISCARDED'") == [3]
