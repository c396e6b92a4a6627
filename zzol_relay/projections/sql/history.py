"""What the database knows about a projection's past: where it has run, and which events it can't get again."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from sqlalchemy import Connection, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.recovery.losses import rules
from zzol_relay.recovery.losses.shard_state import Holdings, ShardState, earlier, id_after, later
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

    def has_unrepaired_events(self, key: str, before: str, now_ms: int) -> bool:
        """Return whether the outbox has an event with an entry ID below ``before`` that no repair will resend."""
        if self._settings.restore != "manual":
            before = earlier(before, self._repaired_from(key, now_ms))
        return any(self.outbox.find(key, "0-0", before, now_ms))

    def _repaired_from(self, key: str, now_ms: int) -> str:
        """Return the entry ID from which a repair resends every lost event, even if it hasn't run yet."""
        progress = self._db.run("projection", lambda connection: read_progress(connection, self._db, [key]))
        layout = LayoutStore(self._db).all().get(logical_stream(key))
        holdings = Holdings(now_ms, first="", last_id="0-0", needs=None, trim_ms=layout.trim_ms if layout else 0)
        state = progress.shards.get(key, ShardState())
        state = rules.before_search(state, holdings, layout.retention_ms if layout else 0)
        return later(state.kept_from, state.given_up_until, *(id_after(last) for _, last in state.left_out))

    def _birth_of(self, key: str, version: int) -> str:
        c = self._db.tables.lease.c
        rows = self._db.read("projection", select(c.holder).where(c.name == self._row_name(key, version)))
        return bytes(rows[0].holder).decode() if rows else ""

    def _row_name(self, key: str, version: int) -> str:
        digest = hashlib.blake2b(f"{key}:projection:{self._name}:{version}".encode(), digest_size=10)
        return f"projection:{digest.hexdigest()}"
