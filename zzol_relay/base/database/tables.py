"""The relay's tables. The migrations in ``migrations/relay`` create the same ones; a test compares them."""

from __future__ import annotations

from typing import Any, TypeVarTuple

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Enum,
    Index,
    Integer,
    MetaData,
    PrimaryKeyConstraint,
    Select,
    SmallInteger,
    Table,
    UniqueConstraint,
    func,
    text,
)

from zzol_relay.base.database.dialect import (
    ascii_name,
    big_id,
    blob,
    fixed_ascii,
    unicode_name,
    utc_datetime,
    uuid_bytes,
)
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.pauses import MAX_REASON
from zzol_relay.base.events.event import MAX_CHANNEL, MAX_NAME, MAX_TYPE
from zzol_relay.base.reporting.error_report import MAX_ERROR, MAX_LOCATION, MAX_TRACEBACK

Ts = TypeVarTuple("Ts")


UNCLAIMED = bytes(16)
"""The ``claim_token`` of an event that nobody has claimed."""
PROCEDURE_TOKEN = b"zzol_record(sql)"
"""The ``claim_token`` of the rows of ``CALL zzol_record``. No process has it. ``binlog`` searches for it."""
_OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}


class Tables:
    """The tables with one prefix, in one schema."""

    def __init__(self, prefix: str, schema: str | None) -> None:
        self.prefix = prefix
        self.metadata = MetaData(schema=schema)

        # One row per recorded event.
        self.outbox = self._table(
            "outbox_event",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("event_id", uuid_bytes(), nullable=False),
            # The Redis key. With it, a worker can publish rows of streams that it does not know.
            Column("stream_key", ascii_name(128), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            Column("prev_sequence", BigInteger),
            Column("event_type", ascii_name(MAX_TYPE), nullable=False),
            Column("schema_version", Integer, nullable=False),
            Column("payload", blob(), nullable=False),
            Column("correlation_id", unicode_name(MAX_TYPE)),
            Column("causation_id", unicode_name(MAX_TYPE)),
            Column("traceparent", ascii_name(64)),
            Column("occurred_at", utc_datetime(), nullable=False),
            Column(
                "status",
                Enum(*(status.value for status in Status), name="outbox_status", create_constraint=False),
                nullable=False,
            ),
            Column("retry_count", SmallInteger, nullable=False),
            Column("last_error", unicode_name(MAX_ERROR)),
            # When the poller may claim a PENDING row, or when the claim of an IN_PROGRESS row expires. For all other
            # rows, when they got their status: a published event was published then.
            Column("due_at", utc_datetime(), nullable=False),
            # This column and the entry id are never NULL and never change their length. Otherwise rows would grow with
            # their status, and the database would have to move them, which costs twice as much.
            Column("claim_token", uuid_bytes(), nullable=False),
            Column("replays", SmallInteger, nullable=False),
            # For people and metrics only. The relay never decides by the age of a row.
            Column("created_at", utc_datetime(), nullable=False),
            Column("stream_entry_id", fixed_ascii(34), nullable=False, server_default=text("''")),
            Column(
                "published_by",
                Enum("", "after_commit", "poller", name="outbox_path", create_constraint=False),
                nullable=False,
                server_default=text("''"),
            ),
            # The entries that Redis has lost, the newest first. Each is followed by a space.
            Column("former_entry_ids", ascii_name(255)),
            self._unique("outbox_event", "event_id", "event_id"),
            # Finds the event before another one of its channel, and refuses a sequence that was used before.
            self._unique("outbox_event", "sequence", "channel", "sequence"),
            # Claims, recovery and cleanup all read this index in its own order. In the order of ids, a claim would read
            # every row that waits for a retry: 240 ms at 300,000 rows instead of 0.15 ms.
            self._index("outbox_event", "due", "status", "due_at", "id"),
        )
        # The last sequence of each channel. Never delete rows here: a sequence that starts again looks like the past.
        self.channel = self._table(
            "outbox_channel",
            Column("channel", unicode_name(MAX_CHANNEL), primary_key=True),
            Column("last_sequence", BigInteger, nullable=False),
        )
        # The streams that the stored procedures know.
        self.stream = self._table(
            "outbox_stream",
            Column("name", ascii_name(MAX_NAME), primary_key=True),
            Column("shards", SmallInteger, nullable=False),
            # The Redis key of each shard, with spaces between them.
            Column("stream_keys", blob(), nullable=False),
            Column("max_payload_bytes", Integer, nullable=False),
        )
        # Events that are recorded later. Rows that have ended stay until the cleanup: to cancel an event without a row
        # would lock a gap in the index, and transactions that schedule the next event would deadlock there.
        self.scheduled = self._table(
            "outbox_scheduled",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("event_id", uuid_bytes(), nullable=False),
            Column("stream_key", ascii_name(128), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("event_type", ascii_name(MAX_TYPE), nullable=False),
            Column("schema_version", Integer, nullable=False),
            Column("payload", blob(), nullable=False),
            Column("correlation_id", unicode_name(MAX_TYPE)),
            Column("causation_id", unicode_name(MAX_TYPE)),
            Column("traceparent", ascii_name(64)),
            Column("occurred_at", utc_datetime(), nullable=False),
            Column("created_at", utc_datetime(), nullable=False),
            # A row has a due time while it waits, and an end when it was recorded or cancelled.
            Column("due_at", utc_datetime()),
            Column("ended_at", utc_datetime()),
            Column("last_error", unicode_name(MAX_ERROR)),
            self._unique("outbox_scheduled", "event_id", "event_id"),
            self._index("outbox_scheduled", "due", "due_at", "id"),
            self._index("outbox_scheduled", "ended", "ended_at"),
        )
        # Entries in Redis whose commits the database has lost. Consumers skip them, whatever their status.
        self.undone = self._table(
            "outbox_undone",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("event_id", uuid_bytes(), nullable=False),
            Column("stream_key", ascii_name(128), nullable=False),
            Column("entry_id", ascii_name(41), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            Column("event_type", ascii_name(MAX_TYPE), nullable=False),
            Column("schema_version", Integer, nullable=False),
            Column("payload", blob(), nullable=False),
            Column("correlation_id", unicode_name(MAX_TYPE)),
            Column("causation_id", unicode_name(MAX_TYPE)),
            Column("occurred_at", utc_datetime(), nullable=False),
            # UNDONE, until an operator makes it DISCARDED. REPLACED is for an entry that came after an undone one,
            # and whose event the outbox has sent again.
            Column("status", ascii_name(16), nullable=False),
            Column("found_at", utc_datetime(), nullable=False),
            Column("updated_at", utc_datetime(), nullable=False),
            self._unique("outbox_undone", "entry", "event_id", "stream_key", "entry_id"),
            self._index("outbox_undone", "status", "status", "found_at", "id"),
        )
        # The heartbeat of each process.
        self.instance = self._table(
            "relay_instance",
            Column("instance_id", uuid_bytes(), primary_key=True),
            Column("name", unicode_name(64), nullable=False),
            Column("version", ascii_name(32), nullable=False),
            Column("role", ascii_name(16), nullable=False),
            Column("circuit", ascii_name(8), nullable=False),
            Column("counters", blob(), nullable=False),
            Column("started_at", utc_datetime(), nullable=False),
            Column("beat_at", utc_datetime(), nullable=False),
        )
        # Leases on work that only one process does at a time, such as the cleanup.
        self.lease = self._table(
            "relay_duty",
            Column("name", ascii_name(32), primary_key=True),
            Column("holder", uuid_bytes()),
            Column("lease_until", utc_datetime()),
            Column("last_run_at", utc_datetime()),
            # What the last holder has left for the next one, as JSON.
            Column("progress", blob()),
        )
        # What operators did.
        self.audit = self._table(
            "relay_audit",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("at", utc_datetime(), nullable=False),
            Column("actor", unicode_name(128), nullable=False),
            Column("action", ascii_name(32), nullable=False),
            Column("affected", Integer, nullable=False),
            Column("detail", blob(), nullable=False),
            self._index("relay_audit", "at", "at"),
        )
        self.secret = self._table(
            "relay_secret",
            Column("name", ascii_name(32), primary_key=True),
            Column("value", uuid_bytes(), nullable=False),
        )
        # Each shard in Redis as the loss check last found it. ``ShardState`` explains the columns.
        self.shard = self._table(
            "relay_shard",
            Column("stream_key", ascii_name(128), primary_key=True),
            Column("epoch", ascii_name(32), nullable=False),
            # Set while lost events are left to the operator.
            Column("lost_since", utc_datetime()),
            Column("lost_at", utc_datetime()),
            Column("lost_why", unicode_name(MAX_ERROR)),
            Column("witness", ascii_name(64)),
            Column("kept_from", ascii_name(41)),
            Column("given_up_until", ascii_name(41)),
            Column("left_out", blob()),
            Column("group_names", blob()),
            Column("doubted_at", utc_datetime()),
            # How many events the last repair has sent again.
            Column("repaired", BigInteger),
            Column("repaired_at", utc_datetime()),
        )
        # One row: how far the loss check has looked up published rows.
        self.check = self._table(
            "relay_check",
            Column("id", SmallInteger, primary_key=True, autoincrement=False),
            Column("version", BigInteger, nullable=False),
            Column("checked_at", utc_datetime(), nullable=False),
            Column("checked_id", BigInteger, nullable=False),
            Column("rechecked_at", utc_datetime(), nullable=False),
            Column("rechecked_id", BigInteger, nullable=False),
        )
        # How the processes have declared each stream.
        self.layout = self._table(
            "relay_stream",
            Column("name", ascii_name(MAX_NAME), primary_key=True),
            Column("shards", SmallInteger, nullable=False),
            Column("retention_ms", BigInteger, nullable=False),
            Column("has_groups", SmallInteger, nullable=False),
            # 1 after ``reshard``: then no declaration changes ``shards``.
            Column("resharded", SmallInteger, nullable=False, server_default="0"),
            # NULL unless the stream is durable.
            Column("durable_epoch", ascii_name(32)),
            Column("keep_ms", BigInteger),
            # From this time on, a sequence that is used twice shows a restore that the epoch does not account for.
            Column("reuse_counts_from", utc_datetime()),
        )
        # One row per event that a consumer has handled.
        self.inbox = self._table(
            "inbox_event",
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("event_id", uuid_bytes(), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            # applied, rejected, discarded, stale, declined or dead. A replay is handled again after the last three.
            Column("outcome", ascii_name(16), nullable=False),
            Column("reason", unicode_name(MAX_ERROR)),
            Column("processed_at", utc_datetime(), nullable=False),
            PrimaryKeyConstraint("consumer", "event_id"),
            self._index("inbox_event", "processed", "processed_at"),
        )
        # The position of each consumer in each lane (a channel's queue).
        self.checkpoint = self._table(
            "inbox_checkpoint",
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("last_sequence", BigInteger, nullable=False),
            Column("updated_at", utc_datetime(), nullable=False),
            PrimaryKeyConstraint("consumer", "channel"),
            self._index("inbox_checkpoint", "updated", "updated_at"),
        )
        # Events that a consumer has given up.
        self.inbox_dead_letter = self._table(
            "inbox_dead_letter",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("stream_key", ascii_name(128), nullable=False),
            Column("entry_id", ascii_name(41), nullable=False),
            # NULL if something else than the relay wrote the entry.
            Column("event_id", uuid_bytes()),
            Column("event_type", ascii_name(MAX_TYPE)),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            # The entry's fields, as MessagePack.
            Column("fields", blob(), nullable=False),
            # DEAD_LETTER, PENDING (waits for a replay), DONE or DISCARDED.
            Column("status", ascii_name(16), nullable=False),
            Column("deliveries", Integer, nullable=False),
            Column("replays", SmallInteger, nullable=False),
            Column("last_error", unicode_name(MAX_ERROR)),
            Column("created_at", utc_datetime(), nullable=False),
            Column("updated_at", utc_datetime(), nullable=False),
            self._unique("inbox_dead_letter", "entry", "consumer", "stream_key", "entry_id"),
            self._index("inbox_dead_letter", "status", "status", "consumer", "id"),
            self._index("inbox_dead_letter", "channel", "consumer", "channel", "status"),
        )
        # The failed attempts of the outbox (consumer '') or of a consumer on one event. Only for operators: the outbox
        # and Redis count the attempts that decide.
        self.failure = self._table(
            "relay_failure",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("event_id", uuid_bytes(), nullable=False),
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("stream_key", ascii_name(128), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            Column("event_type", ascii_name(MAX_TYPE), nullable=False),
            # RETRYING or ENDED.
            Column("status", ascii_name(16), nullable=False),
            Column("attempts", Integer, nullable=False),
            # The times of the latest attempts, with spaces between them.
            Column("attempt_times", ascii_name(600), nullable=False),
            Column("last_error", unicode_name(MAX_ERROR), nullable=False),
            Column("location", unicode_name(MAX_LOCATION), nullable=False),
            Column("traceback", unicode_name(MAX_TRACEBACK), nullable=False),
            Column("first_at", utc_datetime(), nullable=False),
            Column("last_at", utc_datetime(), nullable=False),
            Column("next_at", utc_datetime(), nullable=False),
            self._unique("relay_failure", "event", "event_id", "consumer"),
            self._index("relay_failure", "status", "status", "consumer", "id"),
            self._index("relay_failure", "last", "last_at"),
        )
        # What operators have paused.
        self.pause = self._table(
            "relay_pause",
            Column("kind", ascii_name(16), primary_key=True),
            Column("name", ascii_name(MAX_NAME), primary_key=True),
            Column("reason", unicode_name(MAX_REASON), nullable=False),
            Column("actor", unicode_name(128), nullable=False),
            Column("since", utc_datetime(), nullable=False),
        )

    def by_due(self, statement: Select[*Ts]) -> Select[*Ts]:
        """Make a query of the outbox read the index of due rows, in its order.

        On a tiny table a server would use no index, and a locking read would then lock every row.
        """
        due = f"ix_{self.outbox.name}_due"
        return self._forced(statement.order_by(self.outbox.c.due_at, self.outbox.c.id), due)

    def by_id(self, statement: Select[*Ts]) -> Select[*Ts]:
        """Make a query of the outbox read the primary key, in its order."""
        return self._forced(statement.order_by(self.outbox.c.id), "PRIMARY")

    def _forced(self, statement: Select[*Ts], index: str) -> Select[*Ts]:
        hint = f"FORCE INDEX ({index})"
        return statement.with_hint(self.outbox, hint, "mysql").with_hint(self.outbox, hint, "mariadb")

    def _table(self, name: str, *items: Any) -> Table:
        return Table(self.prefix + name, self.metadata, *items, **_OPTIONS)

    def _unique(self, table: str, name: str, *columns: str) -> UniqueConstraint:
        return UniqueConstraint(*columns, name=f"uq_{self.prefix}{table}_{name}")

    def _index(self, table: str, name: str, *columns: str) -> Index:
        return Index(f"ix_{self.prefix}{table}_{name}", *columns)


def in_stream(stream_key: Any, prefix: str, stream: str) -> ColumnElement[bool]:
    """Whether the stream key in a column is a shard of ``stream``."""
    # No LIKE: names may contain its wildcards.
    start = f"{prefix}:{{{stream}:"
    return func.substr(stream_key, 1, len(start)) == start
