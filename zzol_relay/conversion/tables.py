"""Copy the pre-release's tables into the current schema, in batches.

The old tables are renamed first, so that no old process can write to them. The copies get their final names in one
atomic step at the end, so that no new process sees partial data. A checkpoint table ("notes") tracks progress.
"""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import msgspec
from sqlalchemy import Column, Connection, MetaData, Select, String, Table, and_, func, inspect, or_, select
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.dialect import ascii_name, blob, seconds_since
from zzol_relay.base.database.early_tables import EARLY
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import SchemaError
from zzol_relay.conversion.formats import Shard
from zzol_relay.conversion.rows import Row, partition_of, shard_in

_ROWS = 2000
_BYTES = 8 << 20
"""A batch ends at ``_ROWS`` or ``_BYTES``, whichever is reached first."""
_LARGE_COLUMNS = {"outbox_event": "payload", "inbox_dead_letter": "fields"}
_IDLE = 24 * 3600
"""Idle timeout in seconds. The connection holds the migration lock, so it must stay open during the Redis steps."""


class TableConversion:
    """The database side of the conversion.

    Each batch is committed, even on a caller-supplied connection. On SQLite, everything runs in a single transaction.
    """

    def __init__(self, connection: Connection, settings: Settings) -> None:
        self._connection = connection
        self.is_sqlite = connection.dialect.name == "sqlite"
        self._prefix, self._schema = settings.table_prefix, settings.schema
        t = self._today = Tables(self._prefix, self._schema)
        self._targets = {
            "outbox_event": t.outbox,
            "outbox_aggregate": t.channel,
            "inbox_event": t.inbox,
            "inbox_checkpoint": t.checkpoint,
            "inbox_dead_letter": t.inbox_dead_letter,
        }
        self._copies = {
            name: table.to_metadata(MetaData(schema=self._schema), name=f"{table.name}_converted")
            for name, table in self._targets.items()
        }
        self._notes = Table(
            f"{self._prefix}notes_{EARLY}",
            t.metadata,
            Column("name", ascii_name(32), primary_key=True),
            Column("value", blob(), nullable=False),
            **t.outbox.kwargs,
        )
        self._version = Table(
            f"{self._prefix}alembic_version", t.metadata, Column("version_num", String(32), primary_key=True)
        )
        self._is_aside = self._has(f"{self._prefix}outbox_event_{EARLY}")
        self._old = self._reflect()

    @property
    def names(self) -> list[str]:
        """The names of the old tables, without the table prefix."""
        return list(self._old)

    @contextmanager
    def patient(self) -> Iterator[None]:
        if self.is_sqlite:
            yield
            return
        before = self._connection.exec_driver_sql("SELECT @@SESSION.wait_timeout").scalar_one()
        self._connection.exec_driver_sql(f"SET SESSION wait_timeout = {_IDLE}")
        try:
            yield
        finally:
            with suppress(SQLAlchemyError):
                self._connection.exec_driver_sql(f"SET SESSION wait_timeout = {int(before)}")

    # Queries of the old tables

    def heartbeats(self) -> Sequence[Any]:
        """Return ``instance_id``, ``name``, ``beat_at`` and ``age`` for each process that hasn't deregistered."""
        c = self._today.instance.c
        return self._read(select(c.instance_id, c.name, c.beat_at, seconds_since(c.beat_at).label("age")))

    def shards(self) -> set[Shard]:
        """The shards that the old rows refer to."""
        tables = (table for table in self._old.values() if "stream_key" in table.c)
        return {shard_in(key) for table in tables for (key,) in self._read(select(table.c.stream_key).distinct())}

    def were_used(self) -> bool:
        """Return whether any process wrote a row, in which case Redis should contain its keys too."""
        tables = (*self._old.values(), self._today.lease)
        return any(self._read(select(*table.primary_key).limit(1)) for table in tables)

    def consumed(self) -> dict[str, str]:
        """Map each consumer to the stream it consumed most recently."""
        if "inbox_checkpoint" not in self._old:
            return {}
        c = self._old["inbox_checkpoint"].c
        chosen = select(c.consumer, c.stream).group_by(c.consumer, c.stream).order_by(func.max(c.updated_at))
        return {row.consumer: row.stream for row in self._read(chosen)}

    def aggregate_types(self) -> set[tuple[str, str]]:
        """Return the distinct (stream, aggregate type) pairs that were recorded."""
        c = self._old["outbox_aggregate"].c
        return {(stream, kind) for stream, kind in self._read(select(c.stream, c.aggregate_type).distinct())}

    def partitions(self, event_ids: Collection[str]) -> dict[str, str]:
        """Map event IDs to their partition keys, omitting events that aren't in the old outbox."""
        c, ids = self._old["outbox_event"].c, []
        for each in event_ids:
            with suppress(ValueError):
                ids.append(uuid.UUID(each).bytes)
        chosen = select(c.event_id, c.stream_key, c.aggregate_type, c.aggregate_id).where(c.event_id.in_(ids))
        rows = self._read(chosen) if ids else ()
        return {str(uuid.UUID(bytes=bytes(row.event_id))): partition_of(row._mapping) for row in rows}

    # Checkpoints

    def noted(self, name: str) -> Any:
        """Return a checkpoint's value, or None if it doesn't exist."""
        if not self._has(self._notes.name):
            return None
        rows = self._read(select(self._notes.c.value).where(self._notes.c.name == name))
        return msgspec.msgpack.decode(bytes(rows[0].value)) if rows else None

    def note(self, name: str, value: Any) -> None:
        with self._transaction():
            self._note(name, value)

    # The steps

    def refuse_two_outboxes(self) -> None:
        """Raise if both a renamed old outbox and a restored one exist. Only the operator knows which is valid."""
        name = self._today.outbox.name
        if not self._is_aside or not self._has(name):
            return
        with self._transaction():
            columns = {each["name"] for each in inspect(self._connection).get_columns(name, self._schema)}
        if "channel" not in columns or not self.has_switched():
            ours = (*self._old.values(), *self._copies.values(), self._notes)
            raise SchemaError(
                f"the database has {name}, but also tables from an unfinished conversion. If you have since restored"
                f" a backup of the pre-release version {EARLY}, drop these tables and migrate again:"
                f" {', '.join(table.name for table in ours if self._has(table.name))}"
            )

    def put_aside(self) -> None:
        """Rename the old tables, and create the empty copies."""
        with self._transaction():
            self._version.create(self._connection, checkfirst=True)
        with self._transaction():
            # Keep other releases from migrating meanwhile: they do nothing when they find an unknown revision.
            self._connection.execute(self._version.delete())
            self._connection.execute(self._version.insert().values(version_num=EARLY))
        if not self._is_aside:
            with self._transaction():
                # Drop leftovers that belong to no outbox. They either predate a restore of the old tables, or come from
                # a migration that failed on those tables.
                for table in (self._notes, *self._copies.values(), self._today.channel, self._today.shard):
                    table.drop(self._connection, checkfirst=True)
            self._rename({table.name: f"{table.name}_{EARLY}" for table in self._old.values()})
            self._is_aside = True
            self._old = self._reflect()
        with self._transaction():
            for table in self._old.values() if self.is_sqlite else ():
                # Index names are database-wide in SQLite, and the copies reuse the old names.
                for index in table.indexes:
                    index.drop(self._connection)
            for table in (self._notes, *self._copies.values(), self._today.shard, self._today.layout):
                table.create(self._connection, checkfirst=True)

    def copy(self, name: str, convert: Callable[[Row], Row], progress: Callable[[int, int], None]) -> None:
        """Copy a table's remaining rows. ``progress`` receives the number of rows copied so far and the total."""
        old, copy = self._old[name], self._copies[name]
        kept = [column.name for column in copy.c if column.name in old.c]
        ((total,),) = self._read(select(func.count()).select_from(old))
        done, after = self.noted(name) or (0, None)
        while rows := self._batch(name, after):
            done, after = done + len(rows), [rows[-1][column.name] for column in old.primary_key]
            values = [{**{column: row[column] for column in kept}, **convert(row)} for row in rows]
            with self._transaction():
                bytes_safe(self._connection).execute(copy.insert(), values)
                self._note(name, (done, after))
            progress(done, total)

    def describe_streams(self, layouts: Sequence[Row], shards: Sequence[Row]) -> None:
        """Replace the rows of ``relay_stream`` and ``relay_shard``, and delete killed processes' heartbeat rows."""
        with self._transaction():
            self._connection.execute(self._today.instance.delete())
            for table, rows in ((self._today.layout, layouts), (self._today.shard, shards)):
                self._connection.execute(table.delete())
                if rows:
                    bytes_safe(self._connection).execute(table.insert(), [dict(row) for row in rows])

    def switch(self) -> None:
        """Give the copies their real names."""
        self.note("complete", True)
        self._rename({self._copies[name].name: table.name for name, table in self._targets.items()})

    def has_switched(self) -> bool:
        return self._is_aside and bool(self.noted("complete")) and not self._has(self._copies["outbox_event"].name)

    def drop_old(self) -> None:
        """Drop the old tables and clear the schema revision.

        The migrations then run from the first revision, creating the remaining tables and skipping existing ones.
        """
        with self._transaction():
            self._connection.execute(self._version.delete())
        for name, table in self._old.items():
            if name != "outbox_event":
                self._change(f"DROP TABLE {self._quoted(table.name)}")
        # Drop these last: the conversion is unfinished, and needs its checkpoints, as long as the old outbox exists.
        last = [self._quoted(table.name) for table in (self._old["outbox_event"], self._notes)]
        for names in last if self.is_sqlite else [", ".join(last)]:
            self._change(f"DROP TABLE {names}")

    def _batch(self, name: str, after: Sequence[Any] | None) -> list[Row]:
        old, count = self._old[name], _ROWS
        key = list(old.primary_key)
        chosen = select(old).order_by(*key)
        if after is not None:
            # Expand the tuple comparison by hand, because MariaDB wouldn't use an index for it.
            same = [column == value for column, value in zip(key, after, strict=True)]
            chosen = chosen.where(or_(*(and_(*same[:n], key[n] > after[n]) for n in range(len(key)))))
        if name in _LARGE_COLUMNS:
            sizes = self._read(chosen.with_only_columns(func.length(old.c[_LARGE_COLUMNS[name]])).limit(count))
            count = max(1, sum(size <= _BYTES for size in itertools.accumulate(size for (size,) in sizes)))
        return [row._asdict() for row in self._read(chosen.limit(count))]

    def _reflect(self) -> dict[str, Table]:
        """Reflect the old tables. A database that was at revision 0001 of the pre-release has no inbox."""
        names = {name: self._prefix + name + (f"_{EARLY}" if self._is_aside else "") for name in self._targets}
        there = {name: full for name, full in names.items() if self._has(full)}
        metadata = MetaData(schema=self._schema)
        with self._transaction():
            return {name: Table(full, metadata, autoload_with=self._connection) for name, full in there.items()}

    def _note(self, name: str, value: Any) -> None:
        self._connection.execute(self._notes.delete().where(self._notes.c.name == name))
        bytes_safe(self._connection).execute(
            self._notes.insert().values(name=name, value=msgspec.msgpack.encode(value))
        )

    def _rename(self, names: Mapping[str, str]) -> None:
        if self.is_sqlite:
            for old, new in names.items():
                self._change(f'ALTER TABLE {self._quoted(old)} RENAME TO "{new}"')
        else:
            self._change("RENAME TABLE " + ", ".join(" TO ".join(map(self._quoted, pair)) for pair in names.items()))

    def _quoted(self, name: str) -> str:
        return self._connection.dialect.identifier_preparer.format_table(Table(name, MetaData(schema=self._schema)))

    def _has(self, name: str) -> bool:
        with self._transaction():
            return inspect(self._connection).has_table(name, self._schema)

    def _change(self, statement: str) -> None:
        with self._transaction():
            self._connection.exec_driver_sql(statement)

    def _read(self, statement: Select[Any]) -> Sequence[Any]:
        with self._transaction():
            return bytes_safe(self._connection).execute(statement).all()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the block in a transaction controlled by raw SQL statements.

        ``commit()`` can't be used, because the caller's ``Connection`` may be inside a ``begin()`` block.
        """
        if self.is_sqlite:
            yield
            return
        self._connection.exec_driver_sql("START TRANSACTION")
        try:
            yield
        except BaseException:
            with suppress(SQLAlchemyError):
                self._connection.exec_driver_sql("ROLLBACK")
            raise
        self._connection.exec_driver_sql("COMMIT")
