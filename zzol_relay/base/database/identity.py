"""The deployment ID, which distinguishes one deployment's tables from another's."""

from __future__ import annotations

import secrets
from contextlib import suppress
from datetime import datetime

from sqlalchemy import Connection, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import Tables

DEPLOYMENT = "deployment"


def read_identity(database: Database, *, create: bool) -> tuple[str, str]:
    """Return the deployment ID ('' if there is none yet) and a description of where the tables are.

    The ID is random and never changes. It is stored in ``relay_duty`` because applications and workers can insert into
    that table and every role can read it.
    """
    t = database.tables.lease
    chosen = select(t.c.holder).where(t.c.name == DEPLOYMENT)
    # The label matches the ProxySQL rule that sends the relay's queries to the writer.
    where = text("SELECT DATABASE() AS zzol_database, @@hostname, @@port")

    def work(connection: Connection) -> tuple[str, str]:
        found = connection.execute(chosen).scalar()
        if found is None and create:
            with suppress(IntegrityError):
                connection.execute(t.insert().values(name=DEPLOYMENT, holder=secrets.token_bytes(16)))
            found = connection.execute(chosen).scalar()
        location = database.url.database
        if not database.is_sqlite:
            name, host, port = connection.execute(where).one()
            location = f"{t.schema or name} on {host}:{port}"
        return bytes(found or b"").hex(), f"{location} (tables {database.tables.prefix}*)"

    return database.run_autocommit("identity", work)


def assign_deployment_id(connection: Connection, tables: Tables) -> None:
    """Assign a deployment ID to new tables right away, because a backup without one would look like recreated tables.

    The insert fails if the user has only migration privileges. In that case, the first relay process assigns the ID.
    """
    with suppress(DBAPIError):
        bytes_safe(connection).execute(tables.lease.insert().values(name=DEPLOYMENT, holder=secrets.token_bytes(16)))


def read_beats(database: Database) -> dict[str, datetime]:
    """Return the time of each process's last heartbeat, keyed by process ID."""
    c = database.tables.instance.c
    return {bytes(id_).hex(): at for id_, at in database.read("identity", select(c.instance_id, c.beat_at))}
