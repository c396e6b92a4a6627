"""Keep a channel's later replays from overtaking one that fails, unless a consumer has passed that one already."""

from __future__ import annotations

import bisect
import uuid
from collections import defaultdict
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, select, union_all

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, force_index, update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.job_items import Outcome, end_waits, outbox_replay
from zzol_relay.base.database.last_applied import is_overtaken_anywhere
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.base.database.tables import UNCLAIMED, Tables
from zzol_relay.outbox.ordering import ChannelPosition, OutgoingEvent, predecessor_done
from zzol_relay.outbox.sql.poller.predecessor_query import LOCKED_PREDECESSOR, Predecessor

_MAX_SEARCHED_ROWS = 10_000
"""How much of the end of the queue to search for replays. A row moves there when it fails or has to wait."""


def link_replays(
    connection: Connection, tables: Tables, rows: Sequence[OutgoingEvent], predecessors: Mapping[int, Predecessor]
) -> dict[int, Predecessor]:
    """Set the ``awaited_replay`` of the locked rows that need one, and return these new predecessors by row ID.

    If events 1 and 3 are replayed, and 2 was published or discarded long ago, 3 has to wait for 1.
    """
    replays = [row for row in rows if row.replays and row.event.ordered and not row.former_entry_ids]
    waiting = {id_ for id_, before in predecessors.items() if not predecessor_done(before.status, "skip")}
    unlinked = [row for row in replays if row.prev_sequence and row.id not in waiting]
    if not unlinked:
        return {}
    queued = _queued_replays(connection, tables, unlinked)
    queued |= {row.position: LOCKED_PREDECESSOR for row in replays}
    sequences = defaultdict(list)
    for channel, sequence in sorted(queued):
        sequences[channel].append(sequence or 0)
    linked = {}
    for row in unlinked:
        of_channel = sequences[row.event.channel]
        if place := bisect.bisect_left(of_channel, row.event.sequence or 0):
            row.awaited_replay = of_channel[place - 1]
            linked[row.id] = queued[row.previous_position]
    return linked


def _queued_replays(
    connection: Connection, tables: Tables, rows: Sequence[OutgoingEvent]
) -> dict[ChannelPosition, Predecessor]:
    """Return the unpublished replays that may precede these rows, and can still be applied in order.

    Searching the channels themselves would read all their published events. One statement covers both statuses, because
    another poller may move a row between them.
    """
    t = tables.outbox
    last = force_index(select(t.c.id).order_by(t.c.due_at.desc()).limit(_MAX_SEARCHED_ROWS), t, f"ix_{t.name}_due")
    ends = union_all(*(select(last.where(t.c.status == status).subquery()) for status in sorted(UNPUBLISHED)))
    ids = ends.subquery()
    c = t.c
    about = (c.status, c.claim_token != UNCLAIMED, seconds_since(c.due_at), c.event_id)
    chosen = force_index(select(c.channel, c.sequence, *about), t, "PRIMARY").where(c.id == ids.c.id)
    # Within a channel, row numbers rise with the sequence numbers.
    chosen = chosen.where(ids.c.id < max(row.id for row in rows), c.channel.in_({row.event.channel for row in rows}))
    chosen = chosen.where(c.replays > 0, c.former_entry_ids.is_(None))
    found = connection.execute(chosen.where(~is_overtaken_anywhere(connection, tables, t)))
    return {
        (channel, sequence): Predecessor(Status(status), bool(owned), -float(since), uuid.UUID(bytes=bytes(event_id)))
        for channel, sequence, status, owned, since, event_id in found
    }


def return_later_replays(
    connection: Connection, database: Database, settings: Settings, event_id: uuid.UUID, position: ChannelPosition
) -> None:
    """Turn the replays behind this event back into dead letters. Call this in the transaction that makes it one."""
    channel, sequence = position
    if sequence is None or database.effective_settings.on_dead_letter(settings) == "block":
        return
    t = database.tables.outbox
    is_overtaken = is_overtaken_anywhere(connection, database.tables, t)
    if connection.scalar(select(t.c.id).where(t.c.event_id == event_id.bytes, is_overtaken)) is not None:
        return
    # A row with former entries was published before, and Redis has lost it.
    is_queued = (t.c.status == Status.PENDING.value, t.c.replays > 0, t.c.former_entry_ids.is_(None))
    later = select(t.c.id).where(t.c.channel == channel, t.c.sequence > sequence, *is_queued)
    for ids in batched(sorted(connection.scalars(force_index(later, t, f"uq_{t.name}_sequence"))), MAX_KEYS):
        lock = select(t.c.event_id, t.c.replays).where(t.c.id.in_(ids), *is_queued).with_for_update()
        held = [outbox_replay(bytes(id_), replays) for id_, replays in connection.execute(database.tables.by_id(lock))]
        returned = update_by_key(t).where(t.c.id.in_(ids), *is_queued)
        connection.execute(returned.values(status=Status.DEAD_LETTER.value, due_at=utc_now()))
        end_waits(connection, database.tables, held, Outcome.DECLINED, other_actor=f"event {event_id}")
