"""Canceling by ID looks the event up on a connection of its own, which may have been left on the old primary."""

import pytest

from loadtest.harness.replication import ReplicatedDatabase
from tests.support.databases import TABLES
from tests.support.outbox import STREAMS, column
from zzol_relay import Relay

pytestmark = pytest.mark.extended


def test_a_timer_that_the_old_primary_lacks_is_canceled(make_engine):
    def schedule_and_cancel():
        with relay.begin(engine) as connection:
            return relay.cancel(connection, relay.record(connection, "room:A", "t", at="1h").event_id)

    with ReplicatedDatabase("mariadb") as servers:
        engine = make_engine(servers.url)
        TABLES.metadata.create_all(engine)
        relay = Relay(engine, STREAMS)
        try:
            assert schedule_and_cancel()
            servers.switch_over()
            engine.dispose()
            assert schedule_and_cancel()
            assert column(engine, "SELECT due_at FROM zzol_outbox_scheduled") == [None, None]
        finally:
            relay.stop()
            engine.dispose()
