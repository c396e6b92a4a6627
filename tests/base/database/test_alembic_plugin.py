"""The installed Alembic plugin hides the relay's tables from autogenerate, and none of the application's."""

import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, Table, create_engine

from migrations import zzol_relay_alembic as plugin
from tests.support.outbox import execute
from zzol_relay import Settings, migrate
from zzol_relay.base.database.migrate import head_revision, relay_table_names


@pytest.fixture
def sqlite(sqlite_url) -> Engine:
    return create_engine(sqlite_url, poolclass=NullPool)


@pytest.fixture
def other_schema(engine) -> Iterator[str]:
    name = f"{engine.url.database}_relay"
    execute(engine, f"CREATE DATABASE {name}")
    yield name
    execute(engine, f"DROP DATABASE {name}")


def create(engine: Engine, *names: str) -> None:
    for name in names:
        execute(engine, f"CREATE TABLE {name} (id INTEGER)")


def changes(engine: Engine, metadata: Any = (), **options: Any) -> list[Any]:
    with engine.connect() as connection:
        return compare_metadata(MigrationContext.configure(connection, opts=options), metadata)


def dropped(engine: Engine, metadata: Any = (), **options: Any) -> set[str]:
    found = changes(engine, metadata, **options)
    assert {change[0] for change in found} <= {"remove_table"}
    return {table.fullname for _, table in found}


def test_the_plugin_knows_the_tables_of_this_release():
    assert {f"zzol_{name}" for name in plugin.TABLES} == relay_table_names(Settings())
    assert head_revision() == plugin.NEWEST_REVISION


def test_the_tables_of_each_relay_are_neither_dropped_nor_logged(sqlite, caplog):
    migrate(sqlite)
    migrate(sqlite, table_prefix="game_")
    create(sqlite, "obsolete")
    with caplog.at_level(logging.INFO, "alembic.autogenerate"):
        assert dropped(sqlite) == {"obsolete"}
    assert [line for line in caplog.messages if "removed" in line] == ["Detected removed table 'obsolete'"]


def test_similar_tables_of_the_application_are_dropped(sqlite):
    migrate(sqlite, table_prefix="game_")
    own = {"game_player", "game_inbox_message", "outbox_event", "relay_job", "shop_outbox_event", "shop_relay_duty"}
    create(sqlite, *own)
    assert dropped(sqlite) == own


def test_a_later_releases_table_stays_under_another_prefix(sqlite):
    migrate(sqlite, table_prefix="game_")
    create(sqlite, "game_relay_later", "game_player")
    execute(sqlite, "UPDATE game_alembic_version SET version_num = '0999'")
    assert dropped(sqlite) == {"game_player"}


def test_a_table_in_the_applications_metadata_is_compared_as_usual(sqlite):
    create(sqlite, "zzol_outbox_event", "zzol_relay_duty")
    metadata = MetaData()
    Table("zzol_outbox_event", metadata, Column("id", Integer), Column("note", Integer))
    assert [change[:3] for change in changes(sqlite, [MetaData(), metadata])] == [
        ("add_column", None, "zzol_outbox_event")
    ]


@pytest.mark.extended
def test_each_schema_has_its_own_prefixes(engine, other_schema):
    migrate(engine, table_prefix="game_", schema=other_schema)
    create(engine, "game_outbox_event", f"{other_schema}.obsolete")

    def include(name: str | None, kind: str, parents: object) -> bool:
        return kind != "schema" or name in (None, other_schema)

    found = dropped(engine, include_schemas=True, include_name=include)
    assert found == {"game_outbox_event", f"{other_schema}.obsolete"}


@pytest.mark.extended
def test_importing_alembic_loads_the_plugin_but_not_the_package():
    script = "import sys, alembic; print(*(name for name in sys.modules if name.startswith('zzol')))"
    answer = subprocess.run([sys.executable, "-W", "error", "-c", script], capture_output=True, text=True, cwd="/")
    assert (answer.stdout.split(), answer.stderr) == (["zzol_relay_alembic"], "")


def test_an_older_alembic_can_iterate_over_the_entry_point():
    assert list(plugin) == [plugin]
