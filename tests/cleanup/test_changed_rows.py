"""The cleanup reads old rows without a lock, so another process may change one before it is deleted."""

import pytest
from sqlalchemy import event

from tests.support.outbox import execute
from tests.support.rows import add_published
from tests.support.streams import outbox_rows

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.mark.parametrize(
    "change", ["status = 'PENDING'", "due_at = UTC_TIMESTAMP(6)"], ids=["waits to be sent again", "was sent again"]
)
def test_an_outbox_row_that_changes_between_its_read_and_its_delete_stays(change, engine, worker):
    add_published(engine, "room", 3, hours=48)
    repaired = outbox_rows(engine, "id")[1].id
    changed = []

    @event.listens_for(worker._process.database.engine, "before_cursor_execute")
    def repair(connection, cursor, statement, *rest):
        if statement.startswith("DELETE zzol_outbox_event") and not changed:
            changed.append(execute(engine, f"UPDATE zzol_outbox_event SET {change} WHERE id = {repaired}"))

    assert worker.cleanup() == 2
    assert changed == [1]
    assert [row.id for row in outbox_rows(engine, "id")] == [repaired]
