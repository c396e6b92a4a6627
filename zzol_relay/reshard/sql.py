"""Database operations for resharding."""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import orjson
from sqlalchemy import Connection, Select, case, false, func, select, update
from sqlalchemy.exc import OperationalError

from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import UNCLAIMED
from zzol_relay.base.deployment.sql.instances import Instance, InstanceStore
from zzol_relay.base.errors import ReshardError
from zzol_relay.recovery.losses.shard_state import PublishedEntry, ShardState, id_after, later
from zzol_relay.recovery.losses.sql.verification import read_progress

_UNSENT = (Status.PENDING.value, Status.IN_PROGRESS.value)
_NEWEST_ROWS = 10_000
"""How many recent outbox rows ``keys_in_use`` searches, because no index covers lookups by shard."""


class Unsent(NamedTuple):
    """An outbox row that is pending or being sent.

    ``is_lost`` is True if the event was published before and Redis lost it. ``age`` is the number of seconds since the
    event was recorded.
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
    """SQL queries for resharding. Each runs in a short transaction."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables

    @contextlib.contextmanager
    def lock(self, stream: str) -> Iterator[Callable[[], None]]:
        """Hold the stream's resharding lock, which is released automatically if this process dies.

        Yield a function that raises ``ReshardError`` if the lock has been lost.
        """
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
            # Wait up to a second, because the server needs a moment to notice that the previous holder was killed.
            require("SELECT GET_LOCK(%s, 1)", f"another command is changing the shards of {stream}; wait for it")
            yield lambda: require(
                "SELECT IS_USED_LOCK(%s) = CONNECTION_ID()", "this command lost its resharding lock in the database"
            )
        finally:
            self._db.close_dedicated(connection)

    def unsent(self, keys: Collection[str], limit: int) -> list[Unsent]:
        """Read the unsent rows in one statement. They move within the index, so paging could miss some."""
        c = self._t.outbox.c
        lost = (c.stream_entry_id != "") & c.former_entry_ids.is_not(None)
        chosen = select(c.id, c.stream_key, c.event_id, c.replays, c.status, c.claim_token != UNCLAIMED, lost)
        chosen = chosen.add_columns(c.channel, seconds_since(c.created_at))
        rows = self._db.read("reshard", chosen.where(c.status.in_(_UNSENT), c.stream_key.in_(keys)).limit(limit))
        return [Unsent(id_, key, str(uuid.UUID(bytes=bytes(event))), *rest) for id_, key, event, *rest in rows]

    def keys_in_use(self, stream: str) -> list[tuple[str, str]]:
        """Return the stream's shard keys, with any prefix, that recent outbox rows and the stored procedures use.

        Each key is paired with the highest entry ID in its rows, or ''.
        """
        c = self._t.outbox.c
        recent = select(c.stream_key, c.stream_entry_id).order_by(c.id.desc()).limit(_NEWEST_ROWS).subquery()
        newest = select(recent.c.stream_key, func.max(recent.c.stream_entry_id)).group_by(recent.c.stream_key)
        found = [(key, entry_id or "") for key, entry_id in self._db.read("reshard", newest) if f":{{{stream}:" in key]
        registered = select(self._t.stream.c.stream_keys).where(self._t.stream.c.name == stream)
        for (keys,) in self._db.read("reshard", registered):
            found += [(key, "") for key in bytes(keys).decode().split()]
        return found

    def last_recorded_key(self, stream: str) -> str | None:
        """Return the shard key of the stream's most recently recorded event that is published, among recent rows."""
        c = self._t.outbox.c
        recent = select(c.id, c.stream_key, c.status).order_by(c.id.desc()).limit(_NEWEST_ROWS).subquery()
        last = select(recent.c.stream_key).where(recent.c.status == Status.PUBLISHED.value)
        last = last.group_by(recent.c.stream_key).order_by(func.max(recent.c.id).desc())
        return next((key for (key,) in self._db.read("reshard", last) if f":{{{stream}:" in key), None)

    def channels_with_dead_letters(self) -> set[str]:
        """Return the channels with outbox dead letters, across all streams. Consumer dead letters are ignored."""
        c = self._t.outbox.c
        chosen = select(c.channel).where(c.status == Status.DEAD_LETTER.value).distinct()
        return {channel for (channel,) in self._db.read("reshard", chosen)}

    def revoke_claims(self, ids: Collection[int]) -> None:
        """Hand these pending rows to the poller, so that the processes that recorded them can't mark them published."""
        t = self._t.outbox
        ours = update_by_key(t).where(t.c.id.in_(ids), t.c.status == Status.PENDING.value).values(claim_token=UNCLAIMED)
        if ids:
            self._db.run("reshard", lambda connection: connection.execute(ours))

    def mark_published(self, entries: Mapping[int, str]) -> None:
        """Mark rows as published if their sender hasn't yet. ``entries`` maps row IDs to entry IDs."""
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
        """Return whether any of these shards has a data loss that an operator must resolve."""
        c = self._t.shard.c
        return bool(self._db.read("reshard", select(c.epoch).where(c.stream_key.in_(keys), c.lost_since.is_not(None))))

    def running(self, heartbeat_interval: float) -> list[Instance]:
        return [each for each in InstanceStore(self._db).all() if not each.is_silent(heartbeat_interval)]

    def check_permissions(self, stream: str) -> None:
        """Fail early if the database account lacks the privileges for the final steps. This changes no data."""
        t = self._t

        def work(connection: Connection) -> None:
            for table in (t.layout, t.stream):
                connection.execute(update(table).where(table.c.name == stream, false()).values(shards=1))

        self._db.run("reshard", work)

    def seal(self, ends: Mapping[str, str]) -> None:
        """Exempt each shard's entries up to the given ID from the loss check. They have been handled and will move.

        The exempted range is added to ``left_out``, so that any command can undo this until the switch.
        """
        c = self._t.shard.c

        def work(connection: Connection) -> None:
            self._invalidate_loss_checks(connection)
            known = read_progress(connection, self._db, ends).shards
            for key, end in sorted(ends.items()):
                state = known.get(key, ShardState())
                left_out = orjson.dumps([*state.left_out, (later(state.kept_from, state.given_up_until, "0-1"), end)])
                until = later(id_after(end), state.given_up_until)
                values = {"kept_from": id_after(end), "given_up_until": until, "left_out": left_out}
                if key in known:
                    connection.execute(update(self._t.shard).where(c.stream_key == key).values(values))
                else:
                    connection.execute(self._t.shard.insert().values(stream_key=key, epoch="", **values))

        self._db.run("reshard", work)

    def undo_seal(self, keys: Collection[str]) -> None:
        """Make the loss check cover these shards as it did before ``seal``, if they are sealed."""
        t = self._t.shard

        def work(connection: Connection) -> None:
            self._invalidate_loss_checks(connection)
            for key, state in sorted(read_progress(connection, self._db, keys).shards.items()):
                for first, last in state.left_out:
                    if id_after(last) == state.given_up_until:
                        left_out = orjson.dumps([each for each in state.left_out if each != (first, last)])
                        values = {"kept_from": first, "given_up_until": first, "left_out": left_out, "witness": None}
                        connection.execute(update(t).where(t.c.stream_key == key).values(values))

        self._db.run("reshard", work)

    def switch(
        self, stream: str, old: Sequence[str], new: Sequence[str], groups: Sequence[str], moved: str, actor: str
    ) -> None:
        """Record the stream's ``new`` shards and their consumer groups. Entries up to the ID ``moved`` stay sealed."""
        t = self._t

        def work(connection: Connection) -> None:
            layout = update(t.layout).where(t.layout.c.name == stream, t.layout.c.shards == len(old))
            if not connection.execute(layout.values(shards=len(new), resharded=1)).rowcount:
                raise ReshardError(f"somebody else has changed the shards of {stream}")
            self._invalidate_loss_checks(connection)
            sealed = update_by_key(t.shard).where(t.shard.c.stream_key.in_(new))
            connection.execute(sealed.values(given_up_until=id_after(moved), left_out=None))
            for keys, names in ((new, groups), (old[len(new) :], [])):
                chosen = update_by_key(t.shard).where(t.shard.c.stream_key.in_(keys))
                connection.execute(chosen.values(group_names=orjson.dumps(names)))
            detail = {"stream": stream, "from": len(old), "to": len(new)}
            write_audit(connection, t, actor=actor, action="reshard", affected=1, detail=detail)

        self._db.run("reshard", work)

    def events(self, ids: Collection[int]) -> list[tuple[int, str, str]]:
        """Return (row ID, channel, event ID) for each of these outbox rows."""
        c = self._t.outbox.c
        chosen: Select[Any] = self._t.by_id(select(c.id, c.channel, c.event_id).where(c.id.in_(ids)))
        rows = self._db.read("reshard", chosen) if ids else ()
        return [(id_, channel, str(uuid.UUID(bytes=bytes(event)))) for id_, channel, event in rows]

    def relocate(self, locations: Mapping[PublishedEntry, tuple[str, str]]) -> int:
        """Set the shard and entry ID of published rows, skipping any that changed since they were read.

        Return the number of rows updated.
        """
        if not locations:
            return 0
        t = self._t.outbox
        old = {row.id: row.entry_id for row in locations}
        keys, entries = (case({row.id: new[part] for row, new in locations.items()}, value=t.c.id) for part in (0, 1))
        unchanged = t.c.status == Status.PUBLISHED.value, t.c.stream_entry_id == case(old, value=t.c.id)
        change = update_by_key(t).where(t.c.id.in_(old), *unchanged).values(stream_key=keys, stream_entry_id=entries)
        return self._db.run("reshard", lambda connection: connection.execute(change).rowcount)

    def unseal(self, bounds: Mapping[str, str], sealed: str) -> None:
        """Make the loss check cover each shard from its ID in ``bounds`` onward, starting with the next round."""
        t = self._t.shard

        def work(connection: Connection) -> None:
            self._invalidate_loss_checks(connection)
            for key, bound in sorted(bounds.items()):
                chosen = update(t).where(t.c.stream_key == key, t.c.given_up_until == sealed)
                connection.execute(chosen.values(kept_from=bound, given_up_until=bound, witness=None))

        if bounds:
            self._db.run("reshard", work)

    def update_procedures(self, stream: str, keys: Sequence[str]) -> bool:
        """Update the shard list that the stored procedures use for this stream. Return whether it was out of date."""
        t = self._t.stream
        if not self._db.read("reshard", select(t.c.name).where(t.c.name == stream, t.c.shards != len(keys))):
            return False
        change = update(t).where(t.c.name == stream).values(shards=len(keys), stream_keys=" ".join(keys).encode())
        self._db.run("reshard", lambda connection: connection.execute(change))
        return True

    def _invalidate_loss_checks(self, connection: Connection) -> None:
        """Increment the version, so that a running loss check cannot save stale results."""
        c = self._t.check.c
        # sql_safe_updates requires a key column in the WHERE clause.
        connection.execute(update(self._t.check).where(c.id > 0).values(version=c.version + 1))
