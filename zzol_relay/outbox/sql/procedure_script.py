"""Generate a SQL script that installs the procedures, for the ``mysql`` client, Flyway and test containers.

The script must work on both MySQL and MariaDB, because it is generated without a connection and a ``mysql://`` URL can
point to either server.
"""

from __future__ import annotations

from collections.abc import Mapping

from zzol_relay.base.database.tables import Tables
from zzol_relay.outbox.sql import procedures
from zzol_relay.outbox.sql.procedures import (
    PUBLIC,
    WRITE_COPIES,
    StreamRow,
    definition,
    full_name,
    has_spare,
    redirect_lock,
)

_LATEST = "/*M!101108 SET STATEMENT innodb_snapshot_isolation = OFF FOR */"
"""The ``on_latest`` prefix, in an executable comment that only MariaDB 10.11.8 and later runs."""
_LACKS_LATEST = """\
  /*M!101108 (
    SELECT IF(COUNT(*), NULL, 'zzol-relay: this MariaDB is too old for the script. Run sql-api install without --sql')
    FROM information_schema.system_variables WHERE variable_name = 'innodb_snapshot_isolation'), */"""
"""Rejects the early releases of MariaDB 11.0 to 11.4, which execute ``_LATEST`` but lack the variable that it sets."""
_IS_MARIADB = "VERSION() LIKE '%MariaDB%'"

_USE_OUR_SESSION = """\
-- A procedure keeps the sql_mode and the character set that it was created with.
SET @zzol_mode = @@sql_mode, @zzol_wait = @@lock_wait_timeout,
  @zzol_client = @@character_set_client, @zzol_collation = @@collation_connection;
SET sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', lock_wait_timeout = 60,
  character_set_client = utf8mb4, character_set_connection = utf8mb4;"""

# Restore the session variables, because the connection may be returned to an application's pool.
_RESTORE_SESSION = """\
SET sql_mode = @zzol_mode, lock_wait_timeout = @zzol_wait,
  character_set_client = @zzol_client, collation_connection = @zzol_collation;"""


def installation_script(tables: Tables, streams: Mapping[str, StreamRow]) -> str:
    """Return an idempotent script that installs or upgrades the procedures without disrupting callers or grants."""
    database = f"'{tables.metadata.schema}'" if tables.metadata.schema else "DATABASE()"
    lock = redirect_lock(tables, database)
    parts = [
        "-- The stored procedures of zzol-relay. Create its tables first. Always run this as the same user.",
        _guard(tables, database, streams),
        _USE_OUR_SESSION,
        *(_add_stream(tables, name, row) for name, row in streams.items()),
        *(_replace(tables, name) for name in WRITE_COPIES if not has_spare(name)),
        f"-- While this lock is held, calls use the spare copy.\nDO GET_LOCK({lock}, 10);\nDO SLEEP(0.1);",
        *(_replace(tables, name) for name in WRITE_COPIES if has_spare(name)),
        f"DO RELEASE_LOCK({lock});",
        "-- Applications call the following ones. A DROP would remove their grants.",
        *(_create(tables, name, "PROCEDURE IF NOT EXISTS") for name in PUBLIC),
        _RESTORE_SESSION,
    ]
    return "\n\n".join(parts) + "\n"


def _guard(tables: Tables, database: str, streams: Mapping[str, StreamRow]) -> str:
    names = ", ".join(f"'{tables.prefix}{name}'" for name in (*PUBLIC, *WRITE_COPIES))
    return f"""\
-- This stops the script if it would do harm. A script has no SIGNAL, so the reason comes as an invalid sql_mode.
SET @zzol_refusal = COALESCE(
{_LACKS_LATEST}
  (SELECT MAX(CASE
    WHEN routine_comment NOT LIKE 'zzol-relay %' THEN 'zzol-relay: one of your procedures has a name of ours. Rename it'
    WHEN definer <> CURRENT_USER() THEN 'zzol-relay: the procedures belong to another user. Run this as their owner'
    WHEN SUBSTRING_INDEX(routine_comment, ' ', -1) + 0 > {procedures.VERSION}
      THEN 'zzol-relay: the procedures are of a newer release. Print this script with that release'
  END)
  FROM information_schema.routines
  WHERE routine_schema = {database} AND routine_type = 'PROCEDURE'
    AND routine_name IN ({names})),
{_other_key_prefix(tables, streams)});
SET sql_mode = COALESCE(CONVERT(@zzol_refusal USING utf8mb4), @@sql_mode);"""  # noqa: S608


def _other_key_prefix(tables: Tables, streams: Mapping[str, StreamRow]) -> str:
    """Return SQL that rejects a change to a stream's key prefix, which requires ``sql-api install --change``.

    Only the first shard's key is compared, because it doesn't depend on the number of shards.
    """
    names = ", ".join(f"'{name}'" for name in streams)
    first_keys = ", ".join(f"'{row.keys[0]}'" for row in streams.values())
    return f"""\
  (SELECT IF(COUNT(*), 'zzol-relay: a stream has another key_prefix. See sql-api install --change', NULL)
  FROM {full_name(tables, "outbox_stream")}
  WHERE name IN ({names}) AND SUBSTRING_INDEX(stream_keys, ' ', 1) NOT IN ({first_keys}))"""  # noqa: S608


def _add_stream(tables: Tables, name: str, row: StreamRow) -> str:
    """Return an upsert for a stream. An existing stream keeps its shards, because ``reshard`` may have changed them."""
    return (
        f"INSERT INTO {full_name(tables, 'outbox_stream')} (name, shards, stream_keys, max_payload_bytes)\n"  # noqa: S608
        f"  VALUES ('{name}', {len(row.keys)}, '{' '.join(row.keys)}', {row.max_payload_bytes})\n"
        f"  ON DUPLICATE KEY UPDATE max_payload_bytes = {row.max_payload_bytes};"
    )


def _replace(tables: Tables, name: str) -> str:
    steps = [
        "-- Created twice, because a user with the least privileges may not even DROP IF EXISTS what is missing.",
        _create(tables, name, "PROCEDURE IF NOT EXISTS"),
        f"DROP PROCEDURE {full_name(tables, name)};",
        _create(tables, name, "PROCEDURE"),
    ]
    return "\n".join(steps)


def _create(tables: Tables, name: str, what: str) -> str:
    rest = definition(tables, name, latest=_LATEST, is_mariadb=_IS_MARIADB).removeprefix("PROCEDURE ")
    return f"DELIMITER //\nCREATE {what} {rest.rstrip()}\n//\nDELIMITER ;"
