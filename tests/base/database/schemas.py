"""Helpers that apply migrations and compare the result with the table definitions."""

import re

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Engine

from zzol_relay import Settings
from zzol_relay.base.database.tables import Tables

REVISIONS = ("0001", "0002", "0003", "0004", "0005", "0006", "0007", "0008", "0009", "0010", "0011")


def settings(**options: object) -> Settings:
    return Settings.load({}, **options)


def table_names(tables: Tables) -> list[str]:
    return sorted(table.name for table in tables.metadata.tables.values())


def differences(engine: Engine, prefix: str) -> list[object]:
    tables = Tables(prefix, None)
    ours = set(table_names(tables))

    def include(thing: object, name: str | None, kind: str, reflected: bool, compared: object) -> bool:
        return kind != "table" or name in ours

    with engine.connect() as connection:
        context = MigrationContext.configure(
            connection, opts={"include_object": include, "compare_type": True, "compare_server_default": True}
        )
        return list(compare_metadata(context, tables.metadata))


def run_statements(engine: Engine, sql: str) -> None:
    with engine.begin() as connection:
        for statement in re.split(r";\s*\n", sql):
            lines = [line for line in statement.splitlines() if not line.startswith("--")]
            if "".join(lines).strip():
                connection.exec_driver_sql("\n".join(lines))
