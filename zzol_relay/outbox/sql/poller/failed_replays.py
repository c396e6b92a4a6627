"""Keep a channel's later replays from overtaking one that has become a dead letter again."""

from __future__ import annotations

import uuid

from sqlalchemy import Connection, select

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, force_index, update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.job_items import Outcome, end_waits, outbox_replay
from zzol_relay.base.database.row_status import Status
from zzol_relay.outbox.ordering import ChannelPosition


def return_later_replays(
    connection: Connection, database: Database, settings: Settings, event_id: uuid.UUID, position: ChannelPosition
) -> None:
    """Turn the replays behind this event back into dead letters. Call this in the transaction that makes it one."""
    channel, sequence = position
    if sequence is None or database.effective_settings.on_dead_letter(settings) == "block":
        return
    t = database.tables.outbox
    # A row with former entries was published before, and Redis has lost it.
    is_queued = (t.c.status == Status.PENDING.value, t.c.replays > 0, t.c.former_entry_ids.is_(None))
    later = select(t.c.id).where(t.c.channel == channel, t.c.sequence > sequence, *is_queued)
    for ids in batched(sorted(connection.scalars(force_index(later, t, f"uq_{t.name}_sequence"))), MAX_KEYS):
        lock = select(t.c.event_id, t.c.replays).where(t.c.id.in_(ids), *is_queued).with_for_update()
        held = [outbox_replay(bytes(id_), replays) for id_, replays in connection.execute(database.tables.by_id(lock))]
        returned = update_by_key(t).where(t.c.id.in_(ids), *is_queued)
        connection.execute(returned.values(status=Status.DEAD_LETTER.value, due_at=utc_now()))
        end_waits(connection, database.tables, held, Outcome.DECLINED, other_actor=f"event {event_id}")
