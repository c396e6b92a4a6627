"""Move due events to the outbox. A single transaction records an event and marks its scheduled row as ended."""

# ruff: noqa: S608 - the statements hold only names of tables and numbers; all else is a parameter

from __future__ import annotations

import itertools
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Table, insert, literal, select, update
from sqlalchemy.dialects import sqlite
from sqlalchemy.exc import DBAPIError, IntegrityError

from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.connections.own.one_trip import Sql, change_in_one_trip, in_one_trip
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import UNCLAIMED
from zzol_relay.base.errors import RelayError
from zzol_relay.base.reporting.error_report import MAX_ERROR
from zzol_relay.base.retry_policy import throttle_delay
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id

BATCH = 100
"""Maximum number of events per transaction. Their channels stay locked until the transaction ends."""
_COPIED = (
    "event_id", "channel", "event_type", "schema_version", "payload", "correlation_id", "causation_id", "traceparent",
    "occurred_at",
)  # fmt: skip
_SEARCH_SHARE = 0.1
"""Fraction of time allowed for searches behind a burst. No index has the stream, so they read all of its rows."""
_MAX_SEARCH_INTERVAL_SECONDS = 60.0
_TIMEOUT_ERROR_CODES = (1205, 1969, 3024)
_NOWAIT_ERROR_CODES = (1205, 3572)

Lane = str | int
"""The events that wait together if one is locked: a channel with a key, or the row ID of an unordered event."""


class ScheduledEventError(RelayError):
    """A scheduled event can't be recorded because its ID or sequence number is already in the outbox."""

    def __init__(self, row_id: int, event_id: uuid.UUID, reason: str) -> None:
        super().__init__(reason)
        self.row_id = row_id
        self.event_id = event_id


class _Due(NamedTuple):
    id: int
    channel: str
    event_id: uuid.UUID
    stream_key: str

    @property
    def ordered(self) -> bool:
        return ":" in self.channel

    @property
    def lane(self) -> Lane:
        return self.channel if self.ordered else self.id


class DueEvents:
    """Moves due events to the outbox in batches.

    ``key_of(channel, event_id)`` returns an event's current shard key, or None to keep the key it was scheduled with.
    ``recorded(count)`` is called after each commit.
    """

    def __init__(
        self, database: Database, key_of: Callable[[str, uuid.UUID], str | None], recorded: Callable[[int], None]
    ) -> None:
        self._on_recorded = recorded
        self._db = database
        self._key_of = key_of
        self._t = database.tables.scheduled
        self._channels = database.tables.channel
        self._outbox = database.tables.outbox
        c = self._t.c
        chosen = select(c.id, c.channel, c.event_id, c.stream_key, c.last_error).where(c.due_at <= utc_now())
        self._due = chosen.order_by(c.due_at, c.id).limit(BATCH)
        self._next_search = 0.0

    def record(self, excluded: Collection[Lane]) -> tuple[int, set[Lane]]:
        """Record a batch of due events, ignoring the ``excluded`` lanes.

        Locked channels and events are skipped, so another open transaction delays only its own lanes and can't
        deadlock with this one.

        Returns the number of events recorded and the lanes that were skipped. Raises ``ScheduledEventError`` if the
        outbox rejects an event.
        """
        chosen = self._due
        if excluded:
            channels = [lane for lane in excluded if isinstance(lane, str)]
            row_ids = [lane for lane in excluded if isinstance(lane, int)]
            chosen = chosen.where(self._t.c.channel.not_in(channels), self._t.c.id.not_in(row_ids))
        due = self._read(chosen)
        if len(due) == BATCH and time.monotonic() >= self._next_search:
            due = self._share_batch(due, chosen)
        unrecorded = self._record(due)
        skipped = {each.channel for each in unrecorded if each.ordered}
        missing = self._without_counter(skipped) if skipped else set()
        if missing:
            # These channels only look locked. Scheduling an event doesn't create its channel's counter row.
            rows = [{"channel": channel, "last_sequence": 0} for channel in missing]
            counters = insert(self._channels).values(rows).prefix_with("IGNORE", dialect="mysql")
            change_in_one_trip(self._db, "scheduled", counters)
            unrecorded = self._record(unrecorded)
        return len(due) - len(unrecorded), {each.lane for each in unrecorded}

    def _share_batch(self, oldest: list[_Due], chosen: Any) -> list[_Due]:
        """Mix a full batch with the events of other streams that wait behind it.

        Each page leaves out the stream that dominated the previous one. A page has a channel's oldest events or none of
        them, so interleaving the pages keeps each channel in order.
        """
        channel = self._t.c.channel
        pages = [oldest]
        started = time.monotonic()
        try:
            while len(pages[-1]) == BATCH:
                counts = Counter(each.channel.partition(":")[0] for each in pages[-1])
                stream = max(counts, key=counts.__getitem__)
                chosen = chosen.where(channel != stream, ~channel.startswith(f"{stream}:", autoescape=True))
                pages.append(self._read(chosen))
        finally:
            now = time.monotonic()
            delay = throttle_delay(now - started, _SEARCH_SHARE, max_delay=_MAX_SEARCH_INTERVAL_SECONDS)
            self._next_search = now + delay
        by_id = {each.id: each for rank in itertools.zip_longest(*pages) for each in rank if each is not None}
        return list(by_id.values())[:BATCH]

    def _without_counter(self, channels: set[str]) -> set[str]:
        """Return the channels that have no counter row, even in an open transaction, for which an INSERT would wait."""
        missing = channels - self.sequences(channels).keys()
        if not missing or self._are_unlocked(missing):
            return missing
        return {channel for channel in missing if len(missing) > 1 and self._are_unlocked({channel})}

    def _are_unlocked(self, channels: set[str]) -> bool:
        locking = select(self._channels).where(self._channels.c.channel.in_(channels)).with_for_update(nowait=True)

        def try_lock(connection: Connection) -> bool:
            try:
                connection.execute(locking)
            except DBAPIError as error:
                if error_code(error) not in _NOWAIT_ERROR_CODES:
                    raise
                return False
            return True

        return self._db.run_autocommit("scheduled", try_lock)

    def record_when_free(self, channel: str, timeout: float) -> int | None:
        """Wait for a channel's lock, without holding any other locks, and record a batch of its due events.

        Return the number of events recorded, or None if the wait exceeded ``timeout`` seconds or an event's row
        couldn't be locked.
        """
        due = self._read(self._due.where(self._t.c.channel == channel))
        wait = Sql(
            f"/*M! SET STATEMENT max_statement_time = {timeout:.3f} FOR */"
            f" SELECT /*+ MAX_EXECUTION_TIME({round(timeout * 1000)}) */ last_sequence"
            f" FROM {self._name(self._channels)} WHERE channel = %s FOR UPDATE",
            [channel],
        )
        try:
            return None if self._record(due, wait) else len(due)
        except DBAPIError as error:
            if error_code(error) not in _TIMEOUT_ERROR_CODES:
                raise
            return None

    def sequences(self, channels: Collection[str]) -> dict[str, int]:
        """Return each channel's last committed sequence number, omitting channels that have no counter row."""
        chosen = select(self._channels).where(self._channels.c.channel.in_(channels))
        return {row.channel: row.last_sequence for row in self._db.read("scheduled", chosen)}

    def postpone(self, error: ScheduledEventError, seconds: float) -> None:
        c = self._t.c
        waiting = update_by_key(self._t).where(
            c.id == error.row_id, c.event_id == error.event_id.bytes, c.ended_at.is_(None)
        )
        later = waiting.values(due_at=from_now(seconds), last_error=str(error)[:MAX_ERROR])
        change_in_one_trip(self._db, "scheduled", later)

    def _read(self, chosen: Any) -> list[_Due]:
        due = []
        for row in self._db.read("scheduled", chosen):
            event_id = uuid.UUID(bytes=bytes(row.event_id))
            if IN_OUTBOX in (row.last_error or ""):
                # Don't try again. That would succeed a day late, once the cleanup has deleted the other event.
                raise ScheduledEventError(row.id, event_id, row.last_error)
            due.append(_Due(row.id, row.channel, event_id, self._key_of(row.channel, event_id) or row.stream_key))
        return due

    def _record(self, due: Sequence[_Due], *first: Sql) -> list[_Due]:
        """Run the ``first`` statements and record the events. Return the events that couldn't be locked."""
        if not due:
            return []

        def work(connection: Connection) -> list[_Due]:
            if self._db.is_sqlite:
                return self._record_on_sqlite(connection, due)
            return self._record_on_server(connection, due, first)

        try:
            unrecorded = self._db.run("scheduled", work)
        except IntegrityError as error:
            if len(due) == 1:
                raise self._refusal(due[0], error) from error
        else:
            self._on_recorded(len(due) - len(unrecorded))
            return unrecorded
        # Bisect to find the rejected event. To preserve order, skip the second half if any of the first was skipped.
        unrecorded = self._record(due[: len(due) // 2], *first)
        return [*unrecorded, *due[len(due) // 2 :]] if unrecorded else self._record(due[len(due) // 2 :], *first)

    def _refusal(self, event: _Due, error: IntegrityError) -> ScheduledEventError:
        reason = str(repeated_id(event.event_id, IN_OUTBOX))
        # The error message ends with the name of the unique key or, on SQLite, with the key's last column.
        if str(error.orig).rstrip("')\"").endswith("sequence"):
            reason = (
                f"the counter of {event.channel} in {self._channels.name} is behind the outbox. Set last_sequence to"
                " the highest sequence among the channel's events"
            )
        return ScheduledEventError(event.id, event.event_id, reason)

    def _record_on_server(self, connection: Connection, due: Sequence[_Due], first: Sequence[Sql]) -> list[_Due]:
        by_lane: dict[Lane, list[_Due]] = {}
        for each in due:
            by_lane.setdefault(each.lane, []).append(each)
        lanes = {f"@zzol_{number}": events for number, events in enumerate(by_lane.values())}
        _, skipped = in_one_trip(connection, [*first, *self._statements(lanes)])[-1]
        return [each for events, flag in zip(lanes.values(), skipped, strict=True) if flag for each in events]

    def _statements(self, lanes: dict[str, list[_Due]]) -> Iterator[Sql]:
        """Yield the statements for a batch. Each lane (a channel's events, or one unordered event) is all or nothing.

        ``lanes`` is keyed by SQL variable name. Each variable is set to the channel's last sequence number, or to NULL
        to skip the lane if the channel or any of its events is locked. A locked event may be part of a cancellation
        that is later rolled back, so later events must not overtake it.
        """
        scheduled, channels, outbox = map(self._name, (self._t, self._channels, self._outbox))
        ordered = {variable: events for variable, events in lanes.items() if events[0].ordered}
        # Force the primary key. Using another index could lock an index entry that a cancellation needs.
        by_id = f"{scheduled} FORCE INDEX (PRIMARY)"
        last = f"(SELECT last_sequence FROM {channels} WHERE channel = %s FOR UPDATE SKIP LOCKED)"
        locks = (
            f"{variable} = {last if variable in ordered else 0} + (SELECT IF(COUNT(*) = {len(events)}, 0, NULL)"
            f" FROM {by_id} WHERE ({' OR '.join(map(_is_row_of, events))}) AND due_at <= UTC_TIMESTAMP(6)"
            " FOR UPDATE SKIP LOCKED)"
            for variable, events in lanes.items()
        )
        yield Sql(f"SET {', '.join(locks)}", [events[0].channel for events in ordered.values()])

        positions = [(variable, n, each) for variable, events in lanes.items() for n, each in enumerate(events, 1)]
        ids = [f"IF({variable} IS NULL, 0, {each.id})" for variable, _, each in positions]
        plan = " UNION ALL ".join(
            f"SELECT {position} AS place, {ids[position]} AS id, %s AS stream_key,"
            f" {f'CAST({variable} AS SIGNED) + {n}' if each.ordered else 'NULL'} AS sequence"
            for position, (variable, n, each) in enumerate(positions)
        )
        yield Sql(
            # Keep the lock timeout short, because MariaDB blocks other inserts while this statement waits.
            "/*M! SET STATEMENT innodb_lock_wait_timeout = 1 FOR */"
            f" INSERT INTO {outbox} ({', '.join(_COPIED)}, stream_key, sequence, prev_sequence, status, retry_count,"
            " replays, claim_token, due_at, created_at)"
            f" SELECT {', '.join(_COPIED)}, plan.stream_key, plan.sequence, plan.sequence - 1, 'PENDING', 0, 0,"
            f" x'{UNCLAIMED.hex()}', UTC_TIMESTAMP(6), UTC_TIMESTAMP(6)"
            f" FROM ({plan}) AS plan STRAIGHT_JOIN {by_id} ON {scheduled}.id = plan.id ORDER BY plan.place",
            [each.stream_key for _, _, each in positions],
        )
        if ordered:
            added = " ".join(f"WHEN %s THEN {len(events)}" for events in ordered.values())
            ours = ", ".join(f"IF({variable} IS NULL, '', %s)" for variable in ordered)
            yield Sql(
                f"UPDATE {channels} FORCE INDEX (PRIMARY) SET last_sequence = last_sequence + CASE channel {added} END"
                f" WHERE channel IN ({ours})",
                [events[0].channel for events in ordered.values()] * 2,
            )
        yield Sql(f"UPDATE {by_id} SET due_at = NULL, ended_at = UTC_TIMESTAMP(6) WHERE id IN ({', '.join(ids)})")
        yield Sql(f"SELECT {', '.join(f'{variable} IS NULL' for variable in lanes)}")

    def _record_on_sqlite(self, connection: Connection, due: Sequence[_Due]) -> list[_Due]:
        """Record the events one by one. SQLite locks the whole database, so there are no locked rows to skip."""
        t = self._t
        last = self._channels.c.last_sequence
        for each in due:
            waits = (t.c.id == each.id, t.c.event_id == each.event_id.bytes, t.c.ended_at.is_(None))
            ended = update(t).where(*waits).values(due_at=None, ended_at=utc_now())
            if not connection.execute(ended).rowcount:
                # The event was canceled or recorded after it was read.
                return list(due[due.index(each) :])
            sequence = None
            if each.ordered:
                count = sqlite.insert(self._channels).values(channel=each.channel, last_sequence=1)
                count = count.on_conflict_do_update(index_elements=["channel"], set_={"last_sequence": last + 1})
                sequence = connection.execute(count.returning(last)).scalar_one()
            given = {
                "stream_key": each.stream_key, "sequence": sequence, "prev_sequence": sequence and sequence - 1,
                "status": Status.PENDING.value, "retry_count": 0, "replays": 0, "claim_token": UNCLAIMED,
            }  # fmt: skip
            row = select(*t.c[_COPIED], *map(literal, given.values()), utc_now(), utc_now()).where(t.c.id == each.id)
            connection.execute(insert(self._outbox).from_select([*_COPIED, *given, "due_at", "created_at"], row))
        return []

    def _name(self, table: Table) -> str:
        return self._db.engine.dialect.identifier_preparer.format_table(table)


def _is_row_of(event: _Due) -> str:
    """Return a SQL condition that matches both row ID and event ID, because names and failovers reuse row IDs."""
    return f"id = {event.id} AND event_id = x'{event.event_id.hex}'"
