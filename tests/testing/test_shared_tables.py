"""The relays of successive tests reuse table definitions."""

from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database


def test_relays_share_tables_only_if_these_have_the_same_names():
    def tables(**options):
        return Database("sqlite:////never/opened.db", Settings(**options)).tables

    assert tables() is tables()
    assert tables(table_prefix="other_").outbox.name == "other_outbox_event"
    assert tables(schema="other").outbox.schema == "other"
