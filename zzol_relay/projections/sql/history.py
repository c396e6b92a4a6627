"""What the database knows about a projection's past: where it has run, and which events it can't get again."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import suppress

from sqlalchemy import Connection, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.events.entry_ids import entry_order, id_before
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.recovery.losses import rules
from zzol_relay.recovery.losses.shard_state import Holdings, ShardState, earlier, id_after, later
from zzol_relay.recovery.losses.sql.repair import RepairStore
from zzol_relay.recovery.losses.sql.trimmed_rows import TrimmedRows
from zzol_relay.recovery.losses.sql.verification import read_progress


class ProjectionHistory:
    """Synchronous queries for one version of a projection. Methods take a shard key.

    Each shard has a row in ``relay_duty``, with the shard's *birth* at the time of its last snapshot. That is a random
    ID that changes only when Redis is new or was emptied (see ``epochs.lua``).
    """

    def __init__(self, database: Database, settings: Settings, name: str, version: int) -> None:
        self.outbox = TrimmedRows(database, settings)
        self._db = database
        self._settings = settings
        self._name = name
        self._version = version

    def birth(self, key: str) -> str:
        """Return the value from ``record``, or '' if the shard has never had a snapshot.

        A new version inherits the previous one's value, because it can't rebuild its states from lost events either.
        """
        if self._db.is_in_memory:
            # A relay that is never started may have such a database, but can't connect to it.
            return ""
        return self._birth_of(key, self._version) or self._birth_of(key, self._version - 1)

    def record(self, key: str, birth: str) -> None:
        t = self._db.tables.lease
        name = self._row_name(key, self._version)

        def work(connection: Connection) -> None:
            if not connection.execute(update(t).where(t.c.name == name).values(holder=birth.encode())).rowcount:
                # Processes that start together may both get here.
                with suppress(IntegrityError):
                    connection.execute(t.insert().values(name=name, holder=birth.encode()))

        if self._birth_of(key, self._version) != birth:
            self._db.run_autocommit("projection", work)

    def unrepaired_entries(self, key: str, after: str, before: str, now_ms: int) -> Iterator[list[str]]:
        """Yield pages of the IDs strictly between these two of recorded entries that no repair would resend."""
        before = self._unrepaired_until(key, before, now_ms)
        if entry_order(after) < entry_order(before):
            yield from map(list, self.outbox.find(key, after, before, now_ms))

    def witnesses_without_rows(self, key: str, after: str, before: str, now_ms: int) -> list[str]:
        """Like ``unrepaired_entries``, but return the entries that only the loss check remembers after a cleanup."""
        before = self._unrepaired_until(key, before, now_ms)
        if entry_order(after) >= entry_order(before):
            return []
        stream = logical_stream(key)
        state = self._state(key)
        witnesses = [state.witness.entry_id, *(last for _, last in state.left_out)]
        kept_ms = round(1000 * RepairStore(self._db).kept_for(stream, self._settings.retention))
        before = earlier(before, f"{max(0, now_ms - kept_ms)}-0")
        old = [each for each in witnesses if entry_order(after) < entry_order(each) < entry_order(before)]
        channel = self._db.tables.channel.c.channel
        recorded = select(channel).where(channel.like(stream.replace("_", "/_") + ":%", escape="/"))
        if not old or not self._db.read("projection", recorded.limit(1)):
            return []
        return [each for each in old if not any(self.outbox.find(key, id_before(each), id_after(each), now_ms))]

    def _unrepaired_until(self, key: str, before: str, now_ms: int) -> str:
        if self._db.is_in_memory:
            return ""
        return before if self._settings.restore == "manual" else earlier(before, self._repaired_from(key, now_ms))

    def _repaired_from(self, key: str, now_ms: int) -> str:
        """Return the entry ID from which a repair resends every lost event, even if it hasn't run yet."""
        layout = LayoutStore(self._db).all().get(logical_stream(key))
        holdings = Holdings(now_ms, first="", last_id="0-0", needs=None, trim_ms=layout.trim_ms if layout else 0)
        state = rules.before_search(self._state(key), holdings, layout.retention_ms if layout else 0)
        return later(state.kept_from, state.given_up_until, *(id_after(last) for _, last in state.left_out))

    def _state(self, key: str) -> ShardState:
        progress = self._db.run("projection", lambda connection: read_progress(connection, self._db, [key]))
        return progress.shards.get(key, ShardState())

    def _birth_of(self, key: str, version: int) -> str:
        c = self._db.tables.lease.c
        rows = self._db.read("projection", select(c.holder).where(c.name == self._row_name(key, version)))
        return bytes(rows[0].holder).decode() if rows else ""

    def _row_name(self, key: str, version: int) -> str:
        digest = hashlib.blake2b(f"{key}:projection:{self._name}:{version}".encode(), digest_size=10)
        return f"projection:{digest.hexdigest()}"
