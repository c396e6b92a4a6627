"""An Alembic plugin that keeps autogenerate from dropping the relay's tables, without any change to ``env.py``.

It's installed as a top-level module. Alembic loads it in the middle of its own import, in every program of the
environment, and doesn't catch its errors. It therefore never imports ``zzol_relay``, and imports Alembic only inside
functions. An editable install has a copy of this file, so reinstall after you change it.

The relay's settings aren't available here, so the plugin finds the table prefixes in the database. It never hides a
table that the application's metadata defines.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext
    from alembic.operations.ops import UpgradeOps
    from alembic.runtime.plugins import Plugin
    from alembic.util import PriorityDispatchResult

NEWEST_REVISION = "0011"
TABLES = frozenset(
    {
        "alembic_version",
        "inbox_checkpoint",
        "inbox_dead_letter",
        "inbox_event",
        "outbox_channel",
        "outbox_event",
        "outbox_scheduled",
        "outbox_stream",
        "outbox_undone",
        "relay_audit",
        "relay_block",
        "relay_check",
        "relay_duty",
        "relay_failure",
        "relay_instance",
        "relay_job",
        "relay_job_item",
        "relay_logout",
        "relay_pause",
        "relay_secret",
        "relay_shard",
        "relay_stream",
    }
)
"""The relay's tables at ``NEWEST_REVISION``, without their prefix."""

_DEFAULT_PREFIX = "zzol_"
_MARKERS = ("outbox_event", "outbox_channel", "relay_duty")
"""A relay uses a prefix if all these tables exist with it. An application may well have an ``outbox_event`` too."""
_FAMILIES = ("outbox_", "inbox_", "relay_")
"""After the prefix, the name of every table that a later release adds starts with one of these."""


def setup(plugin: Plugin) -> None:
    from alembic.util import DispatchPriority

    plugin.add_autogenerate_comparator(_hide_relay_tables, "schema", priority=DispatchPriority.FIRST)


def _hide_relay_tables(
    context: AutogenContext, operations: UpgradeOps, schemas: set[str | None]
) -> PriorityDispatchResult:
    """Extend this run's name filters, before Alembic compares the tables.

    Removing the drops afterwards would be too late, because Alembic would have logged each table as removed.
    """
    from alembic.util import PriorityDispatchResult

    hidden = {(schema, name) for schema in schemas for name in _relay_tables(context, schema)}
    run_name_filters = context.run_name_filters

    def include(name: str | None, type_: Any, parent_names: Any) -> bool:
        if type_ == "table" and (parent_names.get("schema_name"), name) in hidden:
            return False
        return run_name_filters(name, type_, parent_names)

    context.run_name_filters = include  # type: ignore[method-assign]
    return PriorityDispatchResult.CONTINUE


def _relay_tables(context: AutogenContext, schema: str | None) -> Iterator[str]:
    """Yield the relay's tables in a schema, except for those that the application's metadata defines."""
    existing = set(context.inspector.get_table_names(schema=schema))
    default = context.inspector.default_schema_name
    defined = {table.name for table in context.sorted_tables if (table.schema or default) == (schema or default)}
    for prefix in _prefixes(existing):
        for name in existing - defined:
            if _is_relay_table(context, schema, prefix, name):
                yield name


def _prefixes(tables: set[str]) -> set[str]:
    candidates = {name.removesuffix(_MARKERS[0]) for name in tables if name.endswith(_MARKERS[0])}
    found = {prefix for prefix in candidates if all(prefix + marker in tables for marker in _MARKERS)}
    return found | {_DEFAULT_PREFIX}


def _is_relay_table(context: AutogenContext, schema: str | None, prefix: str, name: str) -> bool:
    if not name.startswith(prefix):
        return False
    unprefixed = name.removeprefix(prefix)
    if unprefixed in TABLES:
        return True
    if not unprefixed.startswith(_FAMILIES):
        return False
    # The application may share a prefix such as "game_". Its game_inbox_message could be mistaken for a table of a
    # later release, so first check that such a release has migrated the database.
    return prefix == _DEFAULT_PREFIX or _revision(context, schema, prefix) > NEWEST_REVISION


def _revision(context: AutogenContext, schema: str | None, prefix: str) -> str:
    from alembic.migration import MigrationContext

    options = {"version_table": f"{prefix}alembic_version", "version_table_schema": schema}
    return max(MigrationContext.configure(context.connection, opts=options).get_current_heads(), default="")


class _IterableModule(ModuleType):
    """Alembic 1.20.1 expects a plugin's entry point to be a module, but earlier versions iterate over it."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self


sys.modules[__name__].__class__ = _IterableModule
