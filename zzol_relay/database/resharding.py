"""What a change of a stream's number of shards reads and writes in the database."""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import orjson
from sqlalchemy import Connection, select, update

from zzol_relay.core.errors import ReshardError
from zzol_relay.core.lifecycle import Status
from zzol_relay.core.shard_state import behind
from zzol_relay.database.audit import write_audit
from zzol_relay.database.connection import Database
from zzol_relay.database.dialect import utc_now
from zzol_relay.database.tables import UNCLAIMED

__all__ = ["ReshardStore", "Unsent"]

_UNSENT = (Status.PENDING.value, Status.IN_PROGRESS.value, Status.DEAD_LETTER.value)


class Unsent(NamedTuple):
    """A row that is not marked as published. It has an ``entry_id`` if Redis has lost it, or if it is replayed."""

    id: int
    stream_key: str
    event_id: str
    replays: int
    status: str
    entry_id: str


class ReshardStore:
    """Each method is one short transaction."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables

    @contextlib.contextmanager
    def alone(self, stream: str) -> Iterator[Callable[[], None]]:
        """Hold the stream's lock, which ends with this process. Yields a function that raises if it is lost."""
        if self._db.is_sqlite:
            yield lambda: None
            return
        place = (self._t.metadata.schema or self._db.url.database, self._t.prefix, stream)
        name = "zzol-reshard-" + hashlib.sha256(repr(place).encode()).hexdigest()[:32]
        connection = self._db.open_dedicated()

        def ask(question: str, otherwise: str) -> None:
            try:
                cursor = connection.cursor()
                cursor.execute(question, (name,))
                (answer,) = cursor.fetchone()
            except self._db.engine.dialect.loaded_dbapi.Error as error:
                raise ReshardError("the connection to the database has ended") from error
            if not answer:
                raise ReshardError(otherwise)

        try:
            # The server needs a moment to notice that a process was killed.
            ask("SELECT GET_LOCK(%s, 1)", f"another command is changing the shards of {stream}; wait for it")
            yield lambda: ask("SELECT IS_USED_LOCK(%s) = CONNECTION_ID()", "the lock in the database was lost")
        finally:
            self._db.close_dedicated(connection)

    def unsent(self, keys: Collection[str], limit: int) -> list[Unsent]:
        """In one statement, because rows that wait change their place in the index."""
        c = self._t.outbox.c
        chosen = select(c.id, c.stream_key, c.event_id, c.replays, c.status, c.stream_entry_id)
        rows = self._db.read("reshard", chosen.where(c.status.in_(_UNSENT), c.stream_key.in_(keys)).limit(limit))
        return [Unsent(id_, key, str(uuid.UUID(bytes=bytes(event))), *rest) for id_, key, event, *rest in rows]

    def mark(self, entries: Mapping[int, str]) -> None:
        """Mark rows as published whose sender has not done so. ``entries`` has their entry ids, by row id."""
        t = self._t.outbox
        published = update(t).values(
            status=Status.PUBLISHED.value, claim_token=UNCLAIMED, due_at=utc_now(), published_by="poller"
        )

        def work(connection: Connection) -> None:
            for id_, entry in sorted(entries.items()):
                connection.execute(
                    published.where(t.c.id == id_, t.c.status.in_(_UNSENT)).values(stream_entry_id=entry)
                )

        self._db.run("reshard", work)

    def has_open_loss(self, keys: Collection[str]) -> bool:
        """Whether lost events of these shards are left to the operator."""
        c = self._t.shard.c
        return bool(self._db.read("reshard", select(c.epoch).where(c.stream_key.in_(keys), c.lost_since.is_not(None))))

    def switch(
        self, stream: str, old: int, keys: Sequence[str], ends: Mapping[str, str], groups: Sequence[str], actor: str
    ) -> None:
        """Give the stream the shards ``keys``. ``ends`` has the last entry id of each old and new shard.

        Entries up to there are handled, so the loss check never sends them again.
        """
        t = self._t

        def work(connection: Connection) -> None:
            # First, because it waits for the open transactions that have called a procedure.
            for_sql = update(t.stream).where(t.stream.c.name == stream)
            connection.execute(for_sql.values(shards=len(keys), stream_keys=" ".join(keys).encode()))
            layout = update(t.layout).where(t.layout.c.name == stream, t.layout.c.shards == old)
            if not connection.execute(layout.values(shards=len(keys))).rowcount:
                raise ReshardError(f"somebody else has changed the shards of {stream}")
            # A loss check that has begun must not save what it has read before.
            connection.execute(update(t.check).values(version=t.check.c.version + 1))
            for key, end in sorted(ends.items()):
                names = orjson.dumps(groups if key in keys else [])
                values = {"kept_from": behind(end), "given_up_until": behind(end), "group_names": names}
                if not connection.execute(update(t.shard).where(t.shard.c.stream_key == key).values(values)).rowcount:
                    connection.execute(t.shard.insert().values(stream_key=key, epoch="", **values))
            detail = {"stream": stream, "from": old, "to": len(keys)}
            write_audit(connection, t, actor=actor, action="reshard", affected=1, detail=detail)

        self._db.run("reshard", work)
