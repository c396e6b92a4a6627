"""The relays of successive tests reuse table definitions and compiled statements, but never each other's values."""

from sqlalchemy import create_engine, literal, select

from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.testing.sql import SharedStatements


def test_engines_share_a_statement_unless_their_servers_differ():
    statements = SharedStatements()
    sizes = []
    for number, version in enumerate([(1,), (1,), (2,)]):
        engine = create_engine("sqlite://", execution_options={"compiled_cache": statements})
        with engine.connect() as connection:
            engine.dialect.server_version_info = version
            assert connection.scalar(select(literal(number))) == number
        engine.dispose()
        sizes.append(len(statements))
    assert sizes == [1, 1, 2]


def test_the_cache_is_bounded(monkeypatch):
    monkeypatch.setattr("zzol_relay.testing.sql._MAX_SHARED_STATEMENTS", 2)
    statements = SharedStatements()
    for number in range(5):
        statements[(number,)] = number
    assert len(statements) <= 2
    assert statements.get((4,)) == 4


def test_a_key_of_another_shape_is_used_as_it_is():
    statements = SharedStatements()
    key = object()
    statements[key] = "compiled"
    assert statements.get(key) == "compiled"
    assert statements.get(object()) is None


def test_relays_share_tables_only_if_these_have_the_same_names():
    def tables(**options):
        return Database("sqlite:////never/opened.db", Settings(**options)).tables

    assert tables() is tables()
    assert tables(table_prefix="other_").outbox.name == "other_outbox_event"
    assert tables(schema="other").outbox.schema == "other"
