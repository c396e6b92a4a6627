"""What a change of a stream's number of shards reads and writes in the database."""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import orjson
from sqlalchemy import Connection, Select, case, false, select, update
from sqlalchemy.exc import OperationalError

from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import UNCLAIMED
from zzol_relay.base.deployment.sql.instances import Instance, InstanceStore
from zzol_relay.base.errors import ReshardError
from zzol_relay.recovery.losses.shard_state import PublishedEntry, id_after, later

_UNSENT = (Status.PENDING.value, Status.IN_PROGRESS.value)


class Unsent(NamedTuple):
    """A row that waits or is being sent. ``is_lost``: it was published before, and Redis has lost it.

    It was recorded ``age`` seconds ago.
    """

    id: int
    stream_key: str
    event_id: str
    replays: int
    status: str
    is_claimed: bool
    is_lost: bool
    channel: str
    age: float


class ReshardStore:
    """The SQL of a change of shards. Each method is one short transaction."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables

    @contextlib.contextmanager
    def lock(self, stream: str) -> Iterator[Callable[[], None]]:
        """Hold the stream's lock, which ends with this process. Yields a function that raises if it is lost."""
        if self._db.is_sqlite:
            yield lambda: None
            return
        scope = (self._t.metadata.schema or self._db.url.database, self._t.prefix, stream)
        name = "zzol-reshard-" + hashlib.sha256(repr(scope).encode()).hexdigest()[:32]
        try:
            connection = self._db.open_dedicated()
        except self._db.engine.dialect.loaded_dbapi.Error as error:
            raise OperationalError(None, None, error) from error

        def require(query: str, otherwise: str) -> None:
            try:
                cursor = connection.cursor()
                cursor.execute(query, (name,))
                (result,) = cursor.fetchone()
            except self._db.engine.dialect.loaded_dbapi.Error as error:
                raise ReshardError("the connection to the database has ended") from error
            if not result:
                raise ReshardError(otherwise)

        try:
            # The server needs a moment to notice that a process was killed.
            require("SELECT GET_LOCK(%s, 1)", f"another command is changing the shards of {stream}; wait for it")
            yield lambda: require("SELECT IS_USED_LOCK(%s) = CONNECTION_ID()", "the lock in the database was lost")
        finally:
            self._db.close_dedicated(connection)

    def unsent(self, keys: Collection[str], limit: int) -> list[Unsent]:
        """Read the unsent rows in one statement, because they change their position in the index."""
        c = self._t.outbox.c
        lost = (c.stream_entry_id != "") & c.former_entry_ids.is_not(None)
        chosen = select(c.id, c.stream_key, c.event_id, c.replays, c.status, c.claim_token != UNCLAIMED, lost)
        chosen = chosen.add_columns(c.channel, seconds_since(c.created_at))
        rows = self._db.read("reshard", chosen.where(c.status.in_(_UNSENT), c.stream_key.in_(keys)).limit(limit))
        return [Unsent(id_, key, str(uuid.UUID(bytes=bytes(event))), *rest) for id_, key, event, *rest in rows]

    def channels_with_dead_letters(self) -> set[str]:
        """The channels of all streams that have dead letters in the outbox. Those of consumers do not count."""
        c = self._t.outbox.c
        chosen = select(c.channel).where(c.status == Status.DEAD_LETTER.value).distinct()
        return {channel for (channel,) in self._db.read("reshard", chosen)}

    def take_over(self, ids: Collection[int]) -> None:
        """Leave these new rows to the poller. The processes that recorded them can no longer mark them."""
        t = self._t.outbox
        ours = update_by_key(t).where(t.c.id.in_(ids), t.c.status == Status.PENDING.value).values(claim_token=UNCLAIMED)
        if ids:
            self._db.run("reshard", lambda connection: connection.execute(ours))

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

        if entries:
            self._db.run("reshard", work)

    def has_open_loss(self, keys: Collection[str]) -> bool:
        """Whether lost events of these shards are left to the operator."""
        c = self._t.shard.c
        return bool(self._db.read("reshard", select(c.epoch).where(c.stream_key.in_(keys), c.lost_since.is_not(None))))

    def running(self, heartbeat_interval: float) -> list[Instance]:
        return [each for each in InstanceStore(self._db).all() if not each.is_silent(heartbeat_interval)]

    def check_permissions(self, stream: str) -> None:
        """Raise now if this account may not make the last steps. Changes nothing."""
        t = self._t

        def work(connection: Connection) -> None:
            for table in (t.layout, t.stream):
                connection.execute(update(table).where(table.c.name == stream, false()).values(shards=1))

        self._db.run("reshard", work)

    def seal(self, ends: Mapping[str, str]) -> None:
        """Exempt each shard's entries up to these ids from the loss check, because they are handled and will move."""
        c = self._t.shard.c

        def work(connection: Connection) -> None:
            self._outdate_checks(connection)
            chosen = select(c.stream_key, c.given_up_until).where(c.stream_key.in_(ends))
            known = {key: until or "" for key, until in connection.execute(chosen)}
            for key, end in sorted(ends.items()):
                until = later(id_after(end), known.get(key, ""))
                values = {"kept_from": id_after(end), "given_up_until": until}
                if key in known:
                    connection.execute(update(self._t.shard).where(c.stream_key == key).values(values))
                else:
                    connection.execute(self._t.shard.insert().values(stream_key=key, epoch="", **values))

        self._db.run("reshard", work)

    def switch(
        self, stream: str, old: Sequence[str], new: Sequence[str], groups: Sequence[str], moved: str, actor: str
    ) -> None:
        """Give the stream the shards ``new``, with these consumer groups. Their entries end at the id ``moved``."""
        t = self._t

        def work(connection: Connection) -> None:
            layout = update(t.layout).where(t.layout.c.name == stream, t.layout.c.shards == len(old))
            if not connection.execute(layout.values(shards=len(new), resharded=1)).rowcount:
                raise ReshardError(f"somebody else has changed the shards of {stream}")
            self._outdate_checks(connection)
            sealed = update_by_key(t.shard).where(t.shard.c.stream_key.in_(new))
            connection.execute(sealed.values(given_up_until=id_after(moved), left_out=None))
            for keys, names in ((new, groups), (old[len(new) :], [])):
                chosen = update_by_key(t.shard).where(t.shard.c.stream_key.in_(keys))
                connection.execute(chosen.values(group_names=orjson.dumps(names)))
            detail = {"stream": stream, "from": len(old), "to": len(new)}
            write_audit(connection, t, actor=actor, action="reshard", affected=1, detail=detail)

        self._db.run("reshard", work)

    def events(self, ids: Collection[int]) -> list[tuple[int, str, str]]:
        """These rows with their channel and the id of their event."""
        c = self._t.outbox.c
        chosen: Select[Any] = self._t.by_id(select(c.id, c.channel, c.event_id).where(c.id.in_(ids)))
        rows = self._db.read("reshard", chosen) if ids else ()
        return [(id_, channel, str(uuid.UUID(bytes=bytes(event)))) for id_, channel, event in rows]

    def relocate(self, locations: Mapping[PublishedEntry, tuple[str, str]]) -> int:
        """Give published rows another shard and entry id, unless they have changed. Returns how many."""
        if not locations:
            return 0
        t = self._t.outbox
        old = {row.id: row.entry_id for row in locations}
        keys, entries = (case({row.id: new[part] for row, new in locations.items()}, value=t.c.id) for part in (0, 1))
        unchanged = t.c.status == Status.PUBLISHED.value, t.c.stream_entry_id == case(old, value=t.c.id)
        change = update_by_key(t).where(t.c.id.in_(old), *unchanged).values(stream_key=keys, stream_entry_id=entries)
        return self._db.run("reshard", lambda connection: connection.execute(change).rowcount)

    def unseal(self, bounds: Mapping[str, str], sealed: str) -> None:
        """Let the loss check seek the entries of these shards from these ids on, beginning with its next round."""
        t = self._t.shard

        def work(connection: Connection) -> None:
            self._outdate_checks(connection)
            for key, bound in sorted(bounds.items()):
                chosen = update(t).where(t.c.stream_key == key, t.c.given_up_until == sealed)
                connection.execute(chosen.values(kept_from=bound, given_up_until=bound, witness=None))

        if bounds:
            self._db.run("reshard", work)

    def update_procedures(self, stream: str, keys: Sequence[str]) -> bool:
        """Give the stored procedures these shards, if they know the stream with others. Returns whether they did."""
        t = self._t.stream
        if not self._db.read("reshard", select(t.c.name).where(t.c.name == stream, t.c.shards != len(keys))):
            return False
        change = update(t).where(t.c.name == stream).values(shards=len(keys), stream_keys=" ".join(keys).encode())
        self._db.run("reshard", lambda connection: connection.execute(change))
        return True

    def _outdate_checks(self, connection: Connection) -> None:
        """Increment the version, so that a running loss check cannot save stale results."""
        c = self._t.check.c
        # With sql_safe_updates, an UPDATE has to name the key.
        connection.execute(update(self._t.check).where(c.id > 0).values(version=c.version + 1))
