"""Installs and verifies the stored procedures of ``procedures.sql``, and the streams that they know."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from importlib.resources import files
from string import Template
from typing import Any, NamedTuple

from sqlalchemy import Connection, select, text
from sqlalchemy.exc import DBAPIError

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.database.errors import error_code
from zzol_relay.database.tables import Tables

__all__ = ["TOKEN", "VERSION", "Procedures", "StreamRow"]

VERSION = 2
"""Raise it when ``$copy`` in ``procedures.sql`` changes. The release before must be able to publish its rows."""
TOKEN = b"zzol_record(sql)"
"""The ``claim_token`` of the procedure's rows. No process has it. The reader of the binary log searches for it."""

_PUBLIC = ("record", "record_at", "cancel")
_COPIES = ("write_spare", "write")
_MAY_NOT_CALL = 1370


class StreamRow(NamedTuple):
    """What the procedures know about a stream: the Redis key of each shard, and the limit for data."""

    keys: Sequence[str]
    max_payload_bytes: int


class _Installed(NamedTuple):
    version: int
    definer: str


class Procedures:
    """The procedures beside ``tables``. Hold ``schema_lock`` to change them."""

    def __init__(self, connection: Connection, tables: Tables) -> None:
        self._connection = connection
        self._tables = tables

    def streams(self) -> dict[str, StreamRow]:
        rows = self._connection.execute(select(self._tables.stream))
        return {row.name: StreamRow(tuple(row.stream_keys.decode().split()), row.max_payload_bytes) for row in rows}

    def write_stream(self, name: str, row: StreamRow) -> None:
        """Add or change a stream, and commit. A change waits for the open transactions that have used the stream."""
        t = self._tables.stream
        keys = " ".join(row.keys).encode()
        values = {"shards": len(row.keys), "stream_keys": keys, "max_payload_bytes": row.max_payload_bytes}
        if not self._connection.execute(t.update().where(t.c.name == name).values(values)).rowcount:
            self._connection.execute(t.insert().values(name=name, **values))
        self._connection.commit()

    def install(self) -> list[str]:
        """Create what is missing, and replace what is older. Returns what it did. You can repeat it after a crash."""
        found = self._installed()
        # A missing copy first, so that there is always one.
        wanted = [name for name in _COPIES if name not in found] + _outdated(found)
        wanted += [name for name in _PUBLIC if name not in found]
        user = self._connection.execute(text("SELECT CURRENT_USER()")).scalar_one()
        for name, each in found.items():
            if not each.version:
                raise ConfigurationError(f"the procedure {self._name(name)} is not the relay's; rename it")
            if wanted and each.definer != user:
                # The procedures of one user could not call those of the other.
                raise ConfigurationError(f"the procedures belong to {each.definer}; install them as that user")
        for name in wanted:
            with self._detour() if name == "write" and found else nullcontext():
                if name in found:
                    self._execute(f"DROP PROCEDURE {self._name(name)}")
                self._execute(self._definition(name))
        return [f"{'updated' if name in found else 'created'} {self._tables.prefix}{name}" for name in wanted]

    def problems(self, stream: str) -> list[str] | None:
        """Record an event of ``stream`` and roll it back. Returns what is wrong; None if this user may not try."""
        found = self._installed()
        calls = {
            "record": "(:channel, 'check', '0')",
            "record_at": "(:channel, 'check', '0', UTC_TIMESTAMP(), @zzol_check)",
            "cancel": "(COALESCE(@zzol_check, UUID()), @zzol_check)",
        }
        tried = False
        try:
            for name, arguments in calls.items():
                try:
                    call = text(f"CALL {self._name(name)}{arguments}")
                    self._connection.execute(call, {"channel": f"{stream}:zzol-relay check"})
                    tried = True
                except DBAPIError as error:
                    reason = str(error.orig.args[-1]) if error.orig else ""
                    if error_code(error) != _MAY_NOT_CALL or not reason.endswith(f"{self._tables.prefix}{name}'"):
                        return [f"{self._tables.prefix}{name} fails: {reason}"]
        finally:
            self._connection.rollback()
        if _outdated(found):
            return ["the procedures are of an older release"]
        return [] if tried else None

    @contextmanager
    def _detour(self) -> Iterator[None]:
        """Send new calls to the spare copy."""
        lock, schema = self._detour_lock("COALESCE(:schema, DATABASE())"), {"schema": self._tables.metadata.schema}
        self._connection.execute(text(f"DO GET_LOCK({lock}, 10)"), schema)
        # For calls that have just found the lock free.
        time.sleep(0.1)
        try:
            yield
        finally:
            if not self._connection.invalidated:
                self._connection.execute(text(f"DO RELEASE_LOCK({lock})"), schema)

    def _detour_lock(self, database: str) -> str:
        # All databases of a server share the names of locks. Never change this one.
        return f"CONCAT('zzol-detour-{self._tables.prefix}', CRC32({database}))"

    def _installed(self) -> dict[str, _Installed]:
        """The procedures that this user can see. The version of a stranger's procedure is 0."""
        names = {self._tables.prefix + name: name for name in (*_PUBLIC, *_COPIES)}
        query = text(
            "SELECT routine_name, routine_comment, definer FROM information_schema.routines"
            " WHERE routine_schema = COALESCE(:schema, DATABASE()) AND routine_type = 'PROCEDURE'"
        )
        rows: Any = self._connection.execute(query, {"schema": self._tables.metadata.schema})
        found = {}
        for name, comment, definer in rows:
            if name in names:
                version = re.fullmatch(r"zzol-relay (\d+)", comment)
                found[names[name]] = _Installed(int(version[1]) if version else 0, definer)
        return found

    def _definition(self, name: str) -> str:
        source = files(__package__).joinpath("procedures.sql").read_text(encoding="utf-8")
        start = f"CREATE PROCEDURE ${'copy' if name in _COPIES else name}("
        body = source.partition(start)[2].partition("\nCREATE PROCEDURE")[0]
        dialect: Any = self._connection.dialect
        tables = {each: getattr(self._tables, each) for each in ("outbox", "channel", "stream", "scheduled")}
        return Template(start + body).substitute(
            {each: self._name(each) for each in (*_PUBLIC, *_COPIES)}
            | {each: dialect.identifier_preparer.format_table(table) for each, table in tables.items()},
            copy=self._name(name),
            text="LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
            traits=f"MODIFIES SQL DATA SQL SECURITY DEFINER COMMENT 'zzol-relay {VERSION}'",
            detour=self._detour_lock("DATABASE()"),
            token=TOKEN.decode(),
            mariadb=bool(dialect.is_mariadb),
        )

    def _name(self, name: str) -> str:
        return ".".join(f"`{part}`" for part in (self._tables.metadata.schema, self._tables.prefix + name) if part)

    def _execute(self, statement: str) -> None:
        self._connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


def _outdated(found: Mapping[str, _Installed]) -> list[str]:
    return [name for name in _COPIES if name in found and found[name].version < VERSION]
