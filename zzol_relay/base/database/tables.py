"""The relay's table definitions. A test checks that they match the migrations in ``migrations/relay``."""

from __future__ import annotations

import functools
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

from zzol_relay.base.database.by_key import force_index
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
from zzol_relay.base.events.event import MAX_CHANNEL, MAX_KEY, MAX_NAME, MAX_TYPE
from zzol_relay.base.reporting.error_report import MAX_ERROR, MAX_LOCATION, MAX_TRACEBACK

Ts = TypeVarTuple("Ts")


UNCLAIMED = bytes(16)
"""The ``claim_token`` of an event that nobody has claimed."""
PROCEDURE_TOKEN = b"zzol_record(sql)"
"""The ``claim_token`` of rows inserted by ``CALL zzol_record``. No process owns it, and ``binlog`` watches for it."""
MAX_CAUSE = 400
_OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}


class Tables:
    """The relay's tables for a given name prefix and schema."""

    def __init__(self, prefix: str, schema: str | None) -> None:
        self.prefix = prefix
        self.metadata = MetaData(schema=schema)

        # One row per recorded event.
        self.outbox = self._table(
            "outbox_event",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("event_id", uuid_bytes(), nullable=False),
            # The shard's Redis key. Storing it lets a worker publish to streams that it hasn't declared.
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
            # For a PENDING row, when the poller may claim it. For an IN_PROGRESS row, when its claim expires. For any
            # other row, when it reached its status (for example, when it was published).
            Column("due_at", utc_datetime(), nullable=False),
            # claim_token and stream_entry_id are fixed-length and never NULL. Otherwise a status change would grow the
            # row and force the database to move it, doubling the cost of the update.
            Column("claim_token", uuid_bytes(), nullable=False),
            Column("replays", SmallInteger, nullable=False),
            # When the row was inserted. Claim and retry times are in due_at.
            Column("created_at", utc_datetime(), nullable=False),
            Column("stream_entry_id", fixed_ascii(34), nullable=False, server_default=text("''")),
            Column(
                "published_by",
                Enum("", "after_commit", "poller", name="outbox_path", create_constraint=False),
                nullable=False,
                server_default=text("''"),
            ),
            # IDs of this event's earlier entries that Redis lost, newest first, each followed by a space.
            Column("former_entry_ids", ascii_name(255)),
            self._unique("outbox_event", "event_id", "event_id"),
            # Used to find an event's predecessor in its channel, and to reject duplicate sequence numbers.
            self._unique("outbox_event", "sequence", "channel", "sequence"),
            # Claims, stale-lease recovery and cleanup all scan this index in order. Scanning by ID would make a claim
            # read every row that is waiting for a retry: 240 ms instead of 0.15 ms at 300,000 rows.
            self._index("outbox_event", "due", "status", "due_at", "id"),
        )
        # Each channel's last sequence number. Never delete these rows: numbering would restart, and new events would be
        # mistaken for old ones.
        self.channel = self._table(
            "outbox_channel",
            Column("channel", unicode_name(MAX_CHANNEL), primary_key=True),
            Column("last_sequence", BigInteger, nullable=False),
        )
        # The streams available to the stored procedures.
        self.stream = self._table(
            "outbox_stream",
            Column("name", ascii_name(MAX_NAME), primary_key=True),
            Column("shards", SmallInteger, nullable=False),
            # The shards' Redis keys, separated by spaces.
            Column("stream_keys", blob(), nullable=False),
            Column("max_payload_bytes", Integer, nullable=False),
        )
        # Events scheduled to be recorded later. Finished rows are kept until cleanup, which keeps their event IDs in
        # use, and spares ``zzol_cancel`` the gap lock that it takes on a missing row.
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
            # due_at is set while the event is waiting. ended_at is set once it has been recorded or canceled.
            Column("due_at", utc_datetime()),
            Column("ended_at", utc_datetime()),
            Column("last_error", unicode_name(MAX_ERROR)),
            # A named timer's row has a negative ID, which is a hash of its channel and name.
            Column("name", unicode_name(MAX_KEY)),
            self._unique("outbox_scheduled", "event_id", "event_id"),
            self._index("outbox_scheduled", "due", "due_at", "id"),
            self._index("outbox_scheduled", "ended", "ended_at"),
        )
        # Redis entries affected by lost commits. Consumers skip every entry listed here, regardless of its status.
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
            # UNDONE, or DISCARDED once an operator discards it. REPLACED marks an entry that followed an undone one in
            # its channel, and whose event the outbox has republished.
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
            # State that the last holder saved for its successor, as JSON.
            Column("progress", blob()),
        )
        # The audit log of operator actions.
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
        # One row per replay, retry or discard, however many letters it covers. No handler writes to this table.
        self.job = self._table(
            "relay_job",
            # The dashboard's confirmation form chooses the ID, so that a form that is sent twice starts one job.
            Column("id", ascii_name(32), primary_key=True),
            # The action of the job's audit entries.
            Column("action", ascii_name(32), nullable=False),
            Column("actor", unicode_name(128), nullable=False),
            # How many letters the operator confirmed, if there was a confirmation.
            Column("expected", Integer),
            Column("moved", Integer, nullable=False),
            # running, done, stopped or failed. If it's failed, ``error`` has the exception's type.
            Column("state", ascii_name(16), nullable=False),
            Column("error", unicode_name(128), nullable=False),
            Column("stop_requested_by", unicode_name(128), nullable=False),
            Column("started_at", utc_datetime(), nullable=False),
            # When the latest batch was written. The job expires together with that batch's audit entry.
            Column("active_at", utc_datetime(), nullable=False),
            self._index("relay_job", "active", "active_at"),
        )
        # What became of each letter in a job.
        self.job_item = self._table(
            "relay_job_item",
            Column("job_id", ascii_name(32), primary_key=True),
            Column("position", Integer, primary_key=True, autoincrement=False),
            # Usually 1. A row without a letter_id stands for this many letters, such as those that the cleanup merged.
            Column("letters", Integer, nullable=False),
            Column("letter_id", BigInteger),
            Column("event_id", uuid_bytes()),
            Column("channel", unicode_name(MAX_CHANNEL)),
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("event_type", ascii_name(MAX_TYPE), nullable=False),
            # The type and location of the exception that the letter had before the job. Never its message.
            Column("cause", unicode_name(MAX_CAUSE), nullable=False),
            Column("outcome", ascii_name(16), nullable=False),
            # Why the letter was skipped, and who else had acted on it.
            Column("reason", ascii_name(16), nullable=False),
            Column("other_actor", unicode_name(128), nullable=False),
            # Names the attempt that will set the outcome. NULL once the outcome is final.
            Column("waits_for", ascii_name(128)),
            Column("created_at", utc_datetime(), nullable=False),
            self._index("relay_job_item", "outcome", "job_id", "outcome", "position", "letters"),
            self._index("relay_job_item", "event", "event_id"),
            self._index("relay_job_item", "waiting", "waits_for"),
        )
        self.secret = self._table(
            "relay_secret",
            Column("name", ascii_name(32), primary_key=True),
            Column("value", uuid_bytes(), nullable=False),
        )
        # The state of each Redis shard at the last check for data loss. ``ShardState`` explains the columns.
        self.shard = self._table(
            "relay_shard",
            Column("stream_key", ascii_name(128), primary_key=True),
            Column("epoch", ascii_name(32), nullable=False),
            # Set while a data loss is waiting for an operator to resolve it.
            Column("lost_since", utc_datetime()),
            Column("lost_at", utc_datetime()),
            Column("lost_why", unicode_name(MAX_ERROR)),
            Column("witness", ascii_name(64)),
            Column("kept_from", ascii_name(41)),
            Column("given_up_until", ascii_name(41)),
            Column("left_out", blob()),
            Column("group_names", blob()),
            Column("doubted_at", utc_datetime()),
            # How many events the last repair republished.
            Column("repaired", BigInteger),
            Column("repaired_at", utc_datetime()),
        )
        # A single row that tracks how far the data loss check has progressed through the published rows.
        self.check = self._table(
            "relay_check",
            Column("id", SmallInteger, primary_key=True, autoincrement=False),
            Column("version", BigInteger, nullable=False),
            Column("checked_at", utc_datetime(), nullable=False),
            Column("checked_id", BigInteger, nullable=False),
            Column("rechecked_at", utc_datetime(), nullable=False),
            Column("rechecked_id", BigInteger, nullable=False),
        )
        # Each stream's configuration, as declared by the relay processes.
        self.layout = self._table(
            "relay_stream",
            Column("name", ascii_name(MAX_NAME), primary_key=True),
            Column("shards", SmallInteger, nullable=False),
            Column("retention_ms", BigInteger, nullable=False),
            Column("has_groups", SmallInteger, nullable=False),
            # Set to 1 by ``reshard``, after which stream declarations no longer change ``shards``.
            Column("resharded", SmallInteger, nullable=False, server_default="0"),
            # NULL unless the stream is durable.
            Column("durable_epoch", ascii_name(32)),
            Column("keep_ms", BigInteger),
            # Unused. It stays because 1.11 writes it, and migrations only add.
            Column("reuse_counts_from", utc_datetime()),
        )
        # One row per event that a consumer has handled.
        self.inbox = self._table(
            "inbox_event",
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("event_id", uuid_bytes(), nullable=False),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            # applied, rejected, discarded, compensated, stale, declined or dead. Only the last three allow a replay.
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
            # The highest sequence number that a handler has applied, and last_sequence at the time when that was
            # stored. If only last_sequence has changed since, everything that it has passed counts as applied.
            Column("last_applied", BigInteger),
            Column("applied_as_of", BigInteger),
            PrimaryKeyConstraint("consumer", "channel"),
            self._index("inbox_checkpoint", "updated", "updated_at"),
        )
        # Events that a consumer has given up on.
        self.inbox_dead_letter = self._table(
            "inbox_dead_letter",
            Column("id", big_id(), primary_key=True, autoincrement=True),
            Column("consumer", ascii_name(MAX_NAME), nullable=False),
            Column("stream_key", ascii_name(128), nullable=False),
            Column("entry_id", ascii_name(41), nullable=False),
            # NULL if the entry wasn't written by the relay.
            Column("event_id", uuid_bytes()),
            Column("event_type", ascii_name(MAX_TYPE)),
            Column("channel", unicode_name(MAX_CHANNEL), nullable=False),
            Column("sequence", BigInteger),
            # The entry's fields, as MessagePack.
            Column("fields", blob(), nullable=False),
            # DEAD_LETTER, PENDING (waits for a replay), DONE, DISCARDED or COMPENSATED.
            Column("status", ascii_name(16), nullable=False),
            Column("deliveries", Integer, nullable=False),
            Column("replays", SmallInteger, nullable=False),
            Column("last_error", unicode_name(MAX_ERROR)),
            Column("created_at", utc_datetime(), nullable=False),
            Column("updated_at", utc_datetime(), nullable=False),
            # The number of the replay that an operator has allowed to run after later events of its channel.
            Column("out_of_order_replay", SmallInteger),
            self._unique("inbox_dead_letter", "entry", "consumer", "stream_key", "entry_id"),
            self._index("inbox_dead_letter", "status", "status", "consumer", "id"),
            self._index("inbox_dead_letter", "channel", "consumer", "channel", "status"),
            self._index("inbox_dead_letter", "event", "event_id"),
        )
        # Failed attempts, with one row per event and consumer ('' for the outbox). The attempt counts that trigger
        # dead-lettering are kept in the outbox and in Redis, not here.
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
            # Timestamps of the most recent attempts, separated by spaces.
            Column("attempt_times", ascii_name(600), nullable=False),
            Column("last_error", unicode_name(MAX_ERROR), nullable=False),
            Column("location", unicode_name(MAX_LOCATION), nullable=False),
            Column("traceback", unicode_name(MAX_TRACEBACK), nullable=False),
            Column("first_at", utc_datetime(), nullable=False),
            Column("last_at", utc_datetime(), nullable=False),
            Column("next_at", utc_datetime(), nullable=False),
            # The error for on_give_up, stored before the first call. From then on, the handler doesn't run again.
            Column("give_up_error", unicode_name(MAX_ERROR)),
            # Set while a consumer runs a retry. Its process renews the time, so the mark expires if that process dies.
            Column("running_until", utc_datetime()),
            # For a task that refunds: equal to attempts while no call has succeeded, and -1 once one has.
            Column("attempts_without_success", Integer),
            self._unique("relay_failure", "event", "event_id", "consumer"),
            self._index("relay_failure", "status", "status", "consumer", "id"),
            self._index("relay_failure", "last", "last_at"),
            self._index("relay_failure", "next", "status", "next_at"),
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
        # The dashboard sessions that were ended by a logout. Each logout deletes the rows that no session can outlive.
        self.logout = self._table(
            "relay_logout",
            Column("session_id", ascii_name(32), primary_key=True),
            Column("at", utc_datetime(), nullable=False),
            self._index("relay_logout", "at", "at"),
        )
        # The latest block or unblock of each user, in one channel or everywhere.
        self.block = self._table(
            "relay_block",
            # A hash of the user ID and the channel, because user IDs have no length limit.
            Column("id", uuid_bytes(), primary_key=True),
            # Both are UTF-8, so that no character set or collation can alter them. An empty channel means everywhere.
            Column("user_id", blob(), nullable=False),
            Column("channel", blob(), nullable=False),
            # NULL if the block was lifted. A block without an end has the year 9999.
            Column("ends_at", utc_datetime()),
            Column("changed_at", utc_datetime(), nullable=False),
            # Each change resets this to NULL. Hubs number the changes after their commit, and read them in that order.
            Column("revision", BigInteger),
            # When the copy in Redis must be written or renewed.
            Column("copy_due_at", utc_datetime()),
            # When the last copy of this or an earlier change expires. Until then, the row must outlive its block.
            Column("kept_until", utc_datetime(), nullable=False),
            self._index("relay_block", "ends", "ends_at"),
            self._index("relay_block", "revision", "revision"),
            self._index("relay_block", "copy_due", "copy_due_at"),
            self._index("relay_block", "kept", "kept_until"),
        )

    def by_due(self, statement: Select[*Ts]) -> Select[*Ts]:
        """Force an outbox query to use the ``due`` index and return rows in index order.

        Without the hint, the server would scan a very small table in full, and a locking read would lock every row.
        """
        due = f"ix_{self.outbox.name}_due"
        return force_index(statement.order_by(self.outbox.c.due_at, self.outbox.c.id), self.outbox, due)

    def by_id(self, statement: Select[*Ts]) -> Select[*Ts]:
        """Force an outbox query to use the primary key and return rows in ID order."""
        return force_index(statement.order_by(self.outbox.c.id), self.outbox, "PRIMARY")

    def _table(self, name: str, *items: Any) -> Table:
        return Table(self.prefix + name, self.metadata, *items, **_OPTIONS)

    def _unique(self, table: str, name: str, *columns: str) -> UniqueConstraint:
        return UniqueConstraint(*columns, name=f"uq_{self.prefix}{table}_{name}")

    def _index(self, table: str, name: str, *columns: str) -> Index:
        return Index(f"ix_{self.prefix}{table}_{name}", *columns)


shared_tables = functools.lru_cache(maxsize=16)(Tables)
"""Like ``Tables``, but reuses the result, which takes longer to build than the rest of a relay. Never modify it."""


def key_of(channel: ColumnElement[str]) -> ColumnElement[str]:
    """Build the expression for a channel's key: ``ABCD`` in ``room:ABCD``."""
    return func.substr(channel, func.instr(channel, ":") + 1)


def in_stream(stream_key: Any, prefix: str, stream: str) -> ColumnElement[bool]:
    """Build a condition that matches rows whose ``stream_key`` column names a shard of ``stream``."""
    # Avoid LIKE, because names may contain wildcard characters.
    start = f"{prefix}:{{{stream}:"
    return func.substr(stream_key, 1, len(start)) == start
