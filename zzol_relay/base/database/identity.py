"""The deployment id, which distinguishes the tables of one deployment from those of another."""

from __future__ import annotations

import secrets
from contextlib import suppress

from sqlalchemy import Connection, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import Tables

DEPLOYMENT = "deployment"


def read_identity(database: Database, *, create: bool) -> tuple[str, str]:
    """The permanent random id of the tables ('' if they have none yet), and their location.

    The id is a row of ``relay_duty``, because applications and workers may insert there, and all roles may read it.
    """
    t = database.tables.lease
    chosen = select(t.c.holder).where(t.c.name == DEPLOYMENT)

    def work(connection: Connection) -> tuple[str, str]:
        found = connection.execute(chosen).scalar()
        if found is None and create:
            with suppress(IntegrityError):
                connection.execute(t.insert().values(name=DEPLOYMENT, holder=secrets.token_bytes(16)))
            found = connection.execute(chosen).scalar()
        location = database.url.database
        if not database.is_sqlite:
            name, host, port = connection.execute(text("SELECT DATABASE(), @@hostname, @@port")).one()
            location = f"{t.schema or name} on {host}:{port}"
        return bytes(found or b"").hex(), f"{location} (tables {database.tables.prefix}*)"

    return database.run_autocommit("identity", work)


def name_new_tables(connection: Connection, tables: Tables) -> None:
    """Give new tables their deployment id. A backup without it would look like tables that were made anew.

    A user with only migration privileges cannot insert it. Then the first process does.
    """
    with suppress(DBAPIError):
        connection.execute(tables.lease.insert().values(name=DEPLOYMENT, holder=secrets.token_bytes(16)))


def read_processes(database: Database) -> set[str]:
    """The ids of all processes that have a heartbeat in these tables."""
    return {bytes(id_).hex() for (id_,) in database.read("identity", select(database.tables.instance.c.instance_id))}
