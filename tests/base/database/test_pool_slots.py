"""A connection that dies on its way back to the pool does not cost the pool its slot."""

import pytest
from sqlalchemy import create_engine, event, text

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.waiting import wait_until
from zzol_relay import Stream

pytestmark = ON_ONE_DATABASE


@pytest.fixture
def small(engine, relay_tables):
    small = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=2)
    yield small
    small.dispose()


def die_after_the_next_use(small, engine):
    """Returns a list that gets an item when it has died."""
    killed = []

    def kill(connection):
        execute(engine, f"KILL {connection.thread_id()}")
        killed.append(connection)

    # After the rollback, and before the isolation level is set back.
    event.listen(small, "reset", lambda _, entry, __: entry.finalize_callback.append(kill), once=True)
    return killed


async def test_snapshots_go_on(small, engine, make_relay):
    # Without another level, nothing would have to be set back.
    relay = make_relay(small.execution_options(isolation_level="READ COMMITTED"), [Stream(name="room")], start=False)
    die_after_the_next_use(small, engine)
    for number in (1, 2):
        snapshot = await relay.snapshot("room:A", lambda session, n=number: session.scalar(text(f"SELECT {n}")))
        assert snapshot.data == number


def test_a_consumer_goes_on(small, engine, make_relay):
    relay, handled = make_relay(small, [Stream(name="room", groups=True)], start=False, worker=False), []
    deaths = []

    @relay.consumer("counter", stream="room")
    def handle(session, event):
        if not handled:
            deaths.append(die_after_the_next_use(small, engine))
        handled.append(event.type)

    relay.start()
    relay.publish_sync("room:A", "first")
    wait_until(lambda: any(deaths))
    relay.publish_sync("room:A", "second")
    wait_until(lambda: "second" in handled)
