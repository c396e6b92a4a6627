"""Creates and updates the relay's tables, on their own or within your Alembic migrations.

The relay has its own Alembic revisions and its own version table, ``<table_prefix>alembic_version``. They do not touch
yours. All functions here take their settings from the environment, unless you pass ``settings`` or single options such
as ``table_prefix`` and ``schema``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database import migrate as internal
from zzol_relay.base.database.connections.url import backend_of
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger

__all__ = ["IncludeName", "include_name", "migrate", "migration_sql", "pending_revisions", "upgrade"]

_log = get_logger("zzol_relay.database")

IncludeName = Callable[[str | None, Any, Any], bool]
"""Alembic's ``include_name`` hook. It gets a name, its kind and its parents; False leaves the name out."""


def migrate(
    engine: Engine | AsyncEngine | Connection | str, /, *, settings: Settings | None = None, **options: Any
) -> tuple[str, ...]:
    """Create or update the relay's tables, as ``zzol-relay migrate`` does; returns the revisions applied, if any.

    Several processes may call it at once, and you may call it again after a crash. If you pass a ``Connection``, you
    commit; with an ``AsyncConnection`` use ``await connection.run_sync(migrate)``. Raises ``SchemaError`` if another
    process migrates for more than 60 seconds.

    If it finds the table ``zzol_outbox_aggregate``, it converts the tables together with their streams. That needs
    ``redis_url``, and commits by itself. See ``zzol_relay/compat/UPGRADING.md``.
    """
    return _upgrade(engine, settings or Settings.load(**options))


def upgrade(op: Any, *, settings: Settings | None = None, **options: Any) -> tuple[str, ...]:
    """Create or update the relay's tables within one of your Alembic migrations; returns the revisions applied::

        from alembic import op
        from zzol_relay import migrations

        def upgrade() -> None:
            migrations.upgrade(op)

    It does nothing if the tables are up to date, so you can add such a migration after each update of the library. In
    Alembic's offline mode (``--sql``) it prints the SQL of all revisions.
    """
    wanted = settings or Settings.load(**options)
    context = op.get_context()
    if not context.as_sql:
        return _upgrade(context.connection, wanted)
    context.impl.static_output(internal.migration_sql(context.dialect.name, wanted))
    return ()


def include_name(also: IncludeName | None = None, *, settings: Settings | None = None, **options: Any) -> IncludeName:
    """A hook for ``context.configure(include_name=…)`` in ``env.py``, so that autogenerate ignores the relay's tables.

    ``also`` is your own hook; it is asked about all other names.
    """
    wanted = settings or Settings.load(**options)
    relay_tables = internal.relay_table_names(wanted)

    def include(name: str | None, kind: str, parents: Mapping[str, str | None]) -> bool:
        if kind == "table" and name in relay_tables and parents.get("schema_name") in (None, wanted.schema):
            return False
        return also is None or also(name, kind, parents)

    return include


def pending_revisions(
    engine: Engine | AsyncEngine | str, *, settings: Settings | None = None, **options: Any
) -> tuple[str, ...]:
    """The revisions that ``migrate`` would apply, oldest first."""
    return internal.pending_revisions(engine, settings or Settings.load(**options))


def migration_sql(
    engine: Engine | AsyncEngine | str,
    *,
    since: str | None = None,
    settings: Settings | None = None,
    **options: Any,
) -> str:
    """The SQL of all revisions after ``since``, for a database administrator. It does not connect to the database.

    Raises ``SchemaError`` if this release does not know the revision ``since``.
    """
    dialect = backend_of(engine) if isinstance(engine, str) else engine.dialect.name
    return internal.migration_sql(dialect, settings or Settings.load(**options), since)


def _upgrade(database: Engine | AsyncEngine | Connection | str, settings: Settings) -> tuple[str, ...]:
    applied = internal.upgrade(database, settings)
    # Applications call this at each start, and migrations need no Redis. So the default URL may not be theirs.
    if applied and settings.redis_url != Settings().redis_url:  # compat
        from zzol_relay.operations.checks import check_old_shards

        with suppress(ConfigurationError):
            for line in check_old_shards(settings):
                _log.warning("676a3a6 has left shards in Redis", extra={"found": line.found, "fix": line.fix})
    return applied
