"""Include the relay's tables in ``manage.py migrate`` and ``manage.py flush``.

These tables have no Django migrations. They use the same revisions and version table as ``zzol-relay migrate``, and
every ``manage.py migrate`` run applies any pending revisions.
"""

from __future__ import annotations

import sys
from typing import Any

from django.db import connections, router

from zzol_relay.base.database.tables import shared_tables
from zzol_relay.django.config import configs
from zzol_relay.django.databases import engine_of, is_test_in_memory
from zzol_relay.django.live_server import live_server_id
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import reset_relays
from zzol_relay.operations.upgrade import upgrade


def create_tables(using: str, verbosity: int = 1, stdout: Any = None, **signal: Any) -> None:
    """Create or update the tables, if this database has an outbox and the routers allow it."""
    if (config := configs().get(using)) is None or is_test_in_memory(using):
        return
    if router.allow_migrate(using, "zzol_relay"):
        applied = upgrade(engine_of(using), config.settings)
        done = f"Applied the revisions {', '.join(applied)}." if applied else "No revisions to apply."
        _keep_file_complete(connections[using])
    else:
        done = f"Skipped, because a router does not allow the app 'zzol_relay' in the database {using!r}."
    if verbosity >= 1:
        (stdout or sys.stdout).write(f"Tables of zzol_relay:\n  {done}\n")


def _keep_file_complete(wrapper: Any) -> None:
    """Parallel tests copy a SQLite file without its write-ahead log, which the relay has switched on."""
    if in_tests() and wrapper.vendor == "sqlite" and not wrapper.in_atomic_block:
        with wrapper.cursor() as cursor:
            cursor.execute("PRAGMA wal_autocheckpoint = 1")
            cursor.execute("PRAGMA wal_checkpoint")


def flush_statements(alias: str) -> list[str]:
    """Return the SQL statements that delete the events from this database.

    Channel counters are normally kept, because Redis would reject sequence numbers that it has already seen. In tests,
    this stops the relays and includes every table, since the next relay gets a fresh Redis key prefix. The exception is
    a live test server, which uses one prefix for all its tests and so still needs the counters.
    """
    config = configs().get(alias)
    if config is None or config.settings.schema is not None:
        return []
    tables = shared_tables(config.settings.table_prefix, None)
    chosen = [tables.outbox, tables.scheduled, tables.inbox_dead_letter, tables.failure]
    if in_tests():
        reset_relays()
        keeps_keys = config.autostart and live_server_id() is not None
        if not keeps_keys:
            chosen = tables.metadata.sorted_tables
    wrapper = connections[alias]
    existing = wrapper.introspection.table_names()
    return [f"DELETE FROM {wrapper.ops.quote_name(each.name)}" for each in chosen if each.name in existing]  # noqa: S608
