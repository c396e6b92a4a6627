"""Store consumers' dead letters, and fetch them again when an operator replays them.

The operator-facing actions are in ``dead_letters/sql/consumer_list.py``.
"""

from __future__ import annotations

import functools
import uuid
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from sqlalchemy import Connection, Row, Select, Update, bindparam, func, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from zzol_relay.base.database.by_key import force_index, update_by_key
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.dialect import ALL_ROWS, utc_now
from zzol_relay.base.database.job_items import OF_INBOX_OUTCOME, Outcome, consumer_replay, end_waits, next_retry
from zzol_relay.base.database.last_applied import is_overtaken
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.consumers.sql.driver import literal, qualified_name, read_row, write
from zzol_relay.consumers.sql.error_text import storable
from zzol_relay.consumers.sql.open_letters import OPEN, OpenLetter, OpenLetters

_PAGE_ROWS = 200
_MAX_QUEUED_ROWS = 2000
"""How many rows ``lock_all`` reads to check the order. It leaves out any replays beyond those."""
_UNORDERED_LANES = 64
_MAX_SWAPS = 10_000
_LATEST_ACTIONS = 20
"""How many audit log IDs to compare. The highest isn't enough, because a row with a lower ID may commit later."""


class Replay(NamedTuple):
    """The ``ConsumerDeadLetter`` fields that a consumer needs to run a replay."""

    id: int
    consumer: str
    stream_key: str
    entry_id: str
    event_id: uuid.UUID | None
    channel: str
    sequence: int | None
    fields: Mapping[str, bytes]
    deliveries: int
    replays: int
    out_of_order: bool = False
    """Whether the operator has allowed this replay to run after later events of its channel."""
    in_place_of: int | None = None
    """The replay whose turn this one takes, because it has a lower sequence number despite its higher ID."""

    @property
    def pending(self) -> PendingReplay:
        return PendingReplay(self.in_place_of or self.id, self.channel)


class PendingReplay(NamedTuple):
    id: int
    channel: str

    @property
    def is_ordered(self) -> bool:
        """False for an event without a key."""
        return ":" in self.channel

    @property
    def lane(self) -> str:
        """The replay's channel, or one of 64 shared lanes if it has no key, as for live events."""
        return self.channel if self.is_ordered else f"{self.channel}/{self.id % _UNORDERED_LANES}"


class _ReplayStatements:
    """The replay statements, built once because building them takes longer than running them.

    They use index hints, because MySQL would otherwise sort by ID by scanning the primary key, including all the rows
    that aren't pending.
    """

    def __init__(self, tables: Tables) -> None:
        table = tables.inbox_dead_letter
        c = table.c
        other = table.alias("other")
        o = other.c

        def by_index(name: str, *columns: Any) -> Select[Any]:
            chosen = select(*columns).where(o.consumer == bindparam("consumer"))
            return force_index(chosen, other, f"ix_{table.name}_{name}")

        page = by_index("status", o.id, o.channel).where(o.status == "PENDING", o.id > bindparam("row"))
        self.page = page.order_by(o.id).limit(_PAGE_ROWS)

        # Look up the channel by row ID, because the character set of the application's connection may be unable to
        # represent its name.
        found = table.alias("found")
        channel = select(found.c.channel).where(found.c.id == bindparam("row")).scalar_subquery()
        # SKIP LOCKED doesn't apply to subqueries. If the oldest replay is locked, the statement therefore returns
        # nothing instead of skipping ahead.
        oldest = by_index("channel", o.id).where(o.channel == channel, o.status == "PENDING").order_by(o.id).limit(1)
        # PyMySQL decodes each column in Python, so fetching a single JSON column is faster.
        about = func.json_array(
            c.id,
            c.stream_key,
            c.entry_id,
            func.hex(c.event_id),
            c.sequence,
            c.deliveries,
            c.replays,
            c.out_of_order_replay,
        )
        lock = select(about, c.fields).where(c.status == "PENDING").with_for_update(skip_locked=True)
        self.lock = lock.where(c.id == bindparam("row"))
        self.lock_oldest = lock.where(c.id == oldest.scalar_subquery())

        of_rows = c.id.in_(bindparam("rows", expanding=True))
        self.lock_all = force_index(lock.where(of_rows).limit(ALL_ROWS), table, "PRIMARY")
        of_channels = o.channel.in_(bindparam("channels", expanding=True))
        queued = by_index("channel", o.id, o.channel).where(of_channels, o.status == "PENDING")
        self.queued = queued.where(o.id <= bindparam("row")).order_by(o.channel, o.status, o.id).limit(_MAX_QUEUED_ROWS)

        # Match the replay count too, because an operator may have replayed the dead letter again since we read it.
        end_replay = update_by_key(table).where(of_rows, c.replays == bindparam("replay")).values(updated_at=utc_now())
        # A call that has succeeded closes its letter, even if an operator stopped the replay while it wasn't locked.
        close = end_replay.where(c.status.in_(OPEN))
        self.finish = {status: close.values(status=status) for status in ("DONE", "COMPENSATED")}
        self.put_back = end_replay.where(c.status == "PENDING").values(status="DEAD_LETTER")


class DeadLetterQueue:
    """Stores dead letters and tracks their replays.

    A dead letter starts with the status DEAD_LETTER, and becomes PENDING when an operator replays it. The consumer then
    handles it again, and sets the status to DONE on success or back to DEAD_LETTER on failure. A dead letter that
    ``on_give_up`` has resolved has the status COMPENSATED.
    """

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.inbox_dead_letter
        self._open_letters = OpenLetters(self._t)
        self._swaps: dict[int, int] = {}
        """Maps a replay's ID to that of a pending replay which must run before it."""

    @functools.cached_property
    def _statements(self) -> _ReplayStatements:
        return _ReplayStatements(self._db.tables)

    def add(
        self,
        connection: Connection,
        consumer: str,
        *,
        channel: str,
        stream_key: str,
        entry_id: str,
        fields: Mapping[str, bytes],
        event: InboundEvent | None,
        deliveries: int,
        error: str,
        status: str = "DEAD_LETTER",
    ) -> bool:
        """Store an entry as a dead letter in the caller's transaction. Return False if it is already stored."""
        event_id = event.event_id.bytes if event is not None and event.event_id is not None else None
        stored = select(self._t.c.event_id).filter_by(consumer=consumer, stream_key=stream_key)
        while (same := connection.execute(stored.filter_by(entry_id=entry_id)).first()) and same[0] != event_id:
            # After losing data, Redis may reuse an entry ID for another event. Adding a leading zero avoids the unique
            # key conflict without changing the ID's numeric value.
            entry_id = entry_id.replace("-", "-0")
        with suppress(IntegrityError), connection.begin_nested():
            bytes_safe(connection).execute(
                self._t.insert().values(
                    consumer=consumer,
                    stream_key=stream_key,
                    entry_id=entry_id,
                    event_id=event_id,
                    event_type=event.type if event is not None else None,
                    channel=channel,
                    sequence=event.sequence if event is not None else None,
                    fields=msgspec.msgpack.encode(dict(fields)),
                    status=status,
                    deliveries=deliveries,
                    replays=0,
                    last_error=storable(connection, error),
                    created_at=utc_now(),
                    updated_at=utc_now(),
                )
            )
            return True
        return False

    def pending_after(self, connection: Connection, consumer: str, last_id: int) -> list[PendingReplay]:
        """Return the page of the consumer's pending replays that follows ``last_id``, in ID order."""
        self._open_letters.expire()
        rows = connection.execute(self._statements.page, {"consumer": consumer, "row": last_id})
        return [PendingReplay(*row) for row in rows]

    def is_pending(self, connection: Connection, replay: PendingReplay) -> bool:
        return bool(connection.scalar(select(self._t.c.status).filter_by(id=replay.id)) == "PENDING")

    def error_of(self, dead: Replay) -> str:
        rows = self._db.read("inbox_replay", select(self._t.c.last_error).filter_by(id=dead.id))
        return (rows[0].last_error or "") if rows else ""

    def latest_actions(self) -> list[int]:
        """Return the newest audit log IDs. Every replay, retry and discard adds a row as part of its transaction."""
        audit = self._db.tables.audit.c
        newest = select(audit.id).order_by(audit.id.desc()).limit(_LATEST_ACTIONS)
        return [row.id for row in self._db.read("inbox_replay", newest)]

    def lock_oldest(self, connection: Connection, consumer: str, pending: PendingReplay) -> Replay | None:
        """Lock and return the oldest replay in the same channel as ``pending``, or ``pending`` itself if unordered.

        Return None if there is no such replay, or if another process has locked it.
        """
        statement = self._statements.lock_oldest if pending.is_ordered else self._statements.lock
        first = self._lock(connection, statement, consumer, pending)
        if first is None or (older_id := self._swaps.get(first.id)) is None:
            return first
        older = PendingReplay(older_id, pending.channel)
        if locked := self._lock(connection, self._statements.lock, consumer, older):
            return locked._replace(in_place_of=first.id)
        return None if self.is_pending(connection, older) else first

    def _lock(self, connection: Connection, query: Select[Any], consumer: str, pending: PendingReplay) -> Replay | None:
        row = read_row(connection, query, {"consumer": consumer, "row": pending.id})
        return None if row is None else _to_replay(row, consumer, lambda id_: pending.channel)

    def find_older(self, connection: Connection, dead: Replay, last_applied: int) -> OpenLetter | None:
        """Return the first open letter that the replay would overtake. The caller must have locked the lane.

        If that letter is pending too, ``lock_oldest`` returns it next. IDs and sequence numbers rarely disagree, so the
        other statements go by ID.
        """
        older = self._open_letters.first_between(
            connection, dead.consumer, dead.channel, above=last_applied, below=dead.sequence or 0
        )
        if older is not None and older.is_pending:
            if len(self._swaps) >= _MAX_SWAPS:
                self._swaps.clear()
            self._swaps[dead.pending.id] = older.id
        return older

    def lock_all(self, connection: Connection, consumer: str, replays: Sequence[PendingReplay]) -> list[Replay]:
        """Lock these replays, and return those that can run now, in the given order.

        A replay is left out if another process has locked it, or if an older one in its channel would be overtaken.
        """
        channels = dict(replays)
        rows = connection.execute(self._statements.lock_all, {"rows": list(channels)})
        locked = {dead.id: dead for dead in (_to_replay(row, consumer, channels.__getitem__) for row in rows)}
        ready = {dead.id for dead in locked.values() if not dead.pending.is_ordered}
        if ordered := {dead.channel for dead in locked.values() if dead.pending.is_ordered}:
            wanted = {"consumer": consumer, "channels": list(ordered), "row": max(locked)}
            blocked = set()
            for id_, channel in connection.execute(self._statements.queued, wanted):
                if id_ not in locked:
                    blocked.add(channel)
                elif channel not in blocked:
                    ready.add(id_)
        return [locked[id_] for id_ in channels if id_ in ready]

    def open_replays(self, consumer: str, limit: int) -> list[int]:
        """Return the IDs of replayed dead letters that are waiting for the consumer or being handled."""
        t = self._t
        waiting = select(t.c.id).where(t.c.status == "PENDING", t.c.consumer == consumer).limit(limit)
        return self._db.run("inbox_replay", lambda connection: list(connection.scalars(waiting)))

    def finish(self, connection: Connection, replays: Sequence[tuple[Replay, Outcome]]) -> None:
        """Mark replays as done, in the handlers' transaction."""
        if len(replays) == 1 and self._finish_in_one_statement(connection, *replays[0]):
            return
        alike = defaultdict(list)
        for dead, outcome in replays:
            alike[outcome, dead.replays].append(dead)
        for (outcome, _), letters in alike.items():
            self._end(connection, letters, outcome, self._statements.finish[_status_after(outcome)])

    def close_open(self, connection: Connection, consumer: str, outcomes: Mapping[uuid.UUID, str]) -> None:
        """Close the dead letters of live events that have these final inbox outcomes now.

        This skips a locked letter, because its replay may be waiting for our lane. The replay then closes it.
        """
        t = self._t
        is_open = t.c.status.in_(OPEN)
        of_events = t.c.event_id.in_([event_id.bytes for event_id in outcomes])
        found = select(t.c.id).where(of_events, t.c.consumer == consumer, is_open).limit(ALL_ROWS)
        for row_id in bytes_safe(connection).execute(force_index(found, t, f"ix_{t.name}_event")).scalars().all():
            chosen = select(t.c.event_id, t.c.replays).where(t.c.id == row_id, is_open)
            letter = bytes_safe(connection).execute(chosen.with_for_update(skip_locked=True)).first()
            if letter is not None:
                outcome = OF_INBOX_OUTCOME[outcomes[uuid.UUID(bytes=bytes(letter.event_id))]]
                closed = update_by_key(t).values(status=_status_after(outcome), updated_at=utc_now())
                connection.execute(closed.where(t.c.id == row_id))
                is_waiting = self._db.tables.job_item.c.outcome == Outcome.WAITING.value
                end_waits(connection, self._db.tables, [consumer_replay(row_id, letter.replays)], outcome, is_waiting)

    def _finish_in_one_statement(self, connection: Connection, dead: Replay, outcome: Outcome) -> bool:
        """Close a dead letter, and give its job items their outcome. Return False if one statement can't do both."""
        if connection.dialect.name == "sqlite":
            return False
        items = self._db.tables.job_item
        # With sql_safe_updates, MariaDB rejects a multi-table UPDATE even if it finds all its rows by key.
        prefix = "SET STATEMENT sql_safe_updates = 0 FOR " if getattr(connection.dialect, "is_mariadb", False) else ""
        statement = (
            f"{prefix}UPDATE {qualified_name(connection, self._t)} AS letter"  # noqa: S608
            f" LEFT JOIN {qualified_name(connection, items)} AS item FORCE INDEX (`ix_{items.name}_waiting`)"
            f" ON item.waits_for IN ({', '.join(map(literal, _attempts(dead)))})"
            f" SET letter.status = '{_status_after(outcome)}', letter.updated_at = UTC_TIMESTAMP(6),"
            f" item.outcome = '{outcome.value}', item.waits_for = NULL"
            f" WHERE letter.id = {dead.id} AND letter.status IN {OPEN} AND letter.replays = {dead.replays}"
        )
        try:
            write(connection, statement)
        except DBAPIError as error:
            if not is_denied(error):
                raise
            return False
        return True

    def fail(self, dead: Replay, error: str) -> None:
        """Turn a failed replay back into a dead letter, in a separate transaction."""

        def put_back(connection: Connection) -> None:
            statement = self._statements.put_back.values(last_error=storable(connection, error))
            self._end(connection, [dead], Outcome.FAILED, statement)

        self._db.run("inbox_replay", put_back)

    def decline(self, connection: Connection, dead: Replay, behind: OpenLetter | None = None) -> None:
        """Put back a replay that is overtaken, or held ``behind`` an older letter. It keeps its error."""
        older = "" if behind is None else f"dead letter {behind.id}"
        self._end(connection, [dead], Outcome.DECLINED, self._statements.put_back, older)

    def _end(
        self, connection: Connection, letters: Sequence[Replay], outcome: Outcome, statement: Update, older: str = ""
    ) -> None:
        which = {"rows": [dead.id for dead in letters], "replay": letters[0].replays}
        if not connection.execute(statement, which).rowcount:
            return
        attempts = [name for dead in letters for name in _attempts(dead)]
        end_waits(connection, self._db.tables, attempts, outcome, other_actor=older)


def _status_after(outcome: Outcome) -> str:
    return "COMPENSATED" if outcome is Outcome.COMPENSATED else "DONE"


def _attempts(dead: Replay) -> list[str]:
    """Name the attempts that jobs may be waiting for. If a replay was postponed, an operator may have retried it."""
    retry = [] if dead.event_id is None else [next_retry(dead.consumer, dead.event_id.bytes)]
    return [consumer_replay(dead.id, dead.replays), *retry]


def _to_replay(row: Sequence[Any], consumer: str, channel_of: Callable[[int], str]) -> Replay:
    id_, stream_key, entry_id, event_id, sequence, deliveries, replays, out_of_order = msgspec.json.decode(row[0])
    return Replay(
        id=id_,
        consumer=consumer,
        stream_key=stream_key,
        entry_id=entry_id,
        event_id=uuid.UUID(event_id) if event_id else None,
        channel=channel_of(id_),
        sequence=sequence,
        fields=msgspec.msgpack.decode(bytes(row[1]), type=dict[str, bytes]),
        deliveries=deliveries,
        replays=replays,
        out_of_order=out_of_order == replays,
    )


def letter_columns(tables: Tables, *, payload: bool = False) -> list[Any]:
    """Return the columns to select for ``to_dead_letter``."""
    stored = [column for column in tables.inbox_dead_letter.c if payload or column.name != "fields"]
    return [*stored, is_overtaken(tables).label("overtaken")]


def to_dead_letter(row: Row[Any], *, payload: bool = True) -> ConsumerDeadLetter:
    """Decode a row. Pass ``payload=False`` if the ``fields`` column wasn't selected; the fields are then empty."""
    values = {name: getattr(row, name) for name in ConsumerDeadLetter.__slots__ if payload or name != "fields"}
    values["event_id"] = uuid.UUID(bytes=bytes(row.event_id)) if row.event_id is not None else None
    values["fields"] = msgspec.msgpack.decode(bytes(row.fields), type=dict[str, bytes]) if payload else {}
    values["overtaken"] = bool(row.overtaken) and row.status in OPEN
    return ConsumerDeadLetter(**values)
