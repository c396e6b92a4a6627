"""What a check before a call reads from the inbox."""

import uuid

import pytest
from sqlalchemy import event, text

from tests.support.databases import TABLES
from zzol_relay.consumers.sql.inbox import Inbox

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended]

ROWS = (
    "INSERT INTO zzol_inbox_event (consumer, event_id, channel, outcome, processed_at)"
    " VALUES ('billing', :id, 'orders', 'applied', UTC_TIMESTAMP())",
    "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
    " VALUES ('billing', 'orders:A', 7, UTC_TIMESTAMP())",
)


@pytest.mark.parametrize(("checkpoints", "statements"), [({"orders/3": 0}, 1), ({"orders/3": 0, "orders:A": 7}, 2)])
def test_only_channels_with_a_key_need_their_checkpoints(checkpoints, statements, engine):
    event_id = uuid.uuid4()
    sent = []
    with engine.begin() as connection:
        for row in ROWS:
            connection.execute(text(row), {"id": event_id.bytes})
        event.listen(connection, "before_cursor_execute", lambda *arguments: sent.append(arguments))
        found = Inbox(TABLES, "billing").peek(connection, checkpoints.keys(), [event_id])
    assert {lane: progress.last for lane, progress in found.items()} == checkpoints
    assert found["orders/3"].outcomes == {event_id: "applied"}
    assert len(sent) == statements
