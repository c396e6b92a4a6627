"""A NAT forgets the connections of a consumer that uses the application's engine."""

import asyncio
import socket

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import Effects, add_numbers, write
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.network import network  # noqa: F401 - a fixture
from tests.support.waiting import until, wait_until
from zzol_relay.telemetry import ConsumerFailed, ConsumerHandled

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended, ON_ONE_DATABASE]

SHORT_TIMEOUT = {"database_timeout": 2.0, "max_attempts": 1}


@ON_MYSQLDB_TOO
@pytest.mark.parametrize("pings", [False, True])
def test_idle_connections(pings, network, engine, make_engine, start_consumer, redis_client):  # noqa: F811
    own = make_engine(engine.url, pool_size=20, pool_pre_ping=pings)
    effects = Effects(own)
    # One timeout must be enough for all of them.
    for connection in [own.connect() for _ in range(20)]:
        connection.close()
    network.forget_connections(engine.url.port)
    relay = start_consumer(on=own, consumer_concurrency=1, **SHORT_TIMEOUT)
    add_numbers(redis_client, "A", [1])
    relay.facts.wait_for(ConsumerHandled, timeout=15)
    assert (effects.of("A"), relay.facts.of(ConsumerFailed)) == ([1], [])


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
@pytest.mark.parametrize("pings", [False, True])
async def test_idle_connections_of_asyncio(driver, pings, effects, network, engine, make_shop, redis_client):  # noqa: F811
    own = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"), pool_pre_ping=pings)
    for connection in [await own.connect() for _ in range(5)]:
        await connection.close()
    network.forget_connections(engine.url.port)
    relay = make_shop(on=own, **SHORT_TIMEOUT)

    @relay.consumer("billing", stream="orders")
    async def handler(session, event):
        await session.run_sync(write, event)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(lambda: relay.facts.of(ConsumerHandled))
    await own.dispose()
    assert (effects.of("A"), relay.facts.of(ConsumerFailed)) == ([1], [])


def test_while_a_handler_waits_for_an_answer(effects, network, engine, make_engine, start_consumer, redis_client):  # noqa: F811
    """All that it has sent is acknowledged, so only a probe can tell."""
    calls = []

    def handler(session, event):
        calls.append(session.execute(text("SELECT CONNECTION_ID()")).scalar_one())
        if len(calls) == 1:
            session.execute(text("DO SLEEP(60)"))
        write(session, event)

    def has_slept():
        with engine.connect() as connection:
            asleep = text("SELECT 1 FROM information_schema.processlist WHERE info = 'DO SLEEP(60)' AND time >= 1")
            return connection.execute(asleep).first()

    relay = start_consumer(handler, on=make_engine(engine.url), **SHORT_TIMEOUT)
    add_numbers(redis_client, "A", [1])
    wait_until(has_slept)
    engine.dispose()
    network.forget_connections(engine.url.port)
    # The server still has that transaction, so the channel is held.
    wait_until(relay._process.consumers.runners[0].held)
    with engine.connect() as connection:
        connection.execute(text(f"KILL {calls[0]}"))
    effects.wait_for(1)
    assert relay.facts.of(ConsumerFailed) == []


async def test_a_snapshot_survives_a_silently_dropped_connection(network, engine, make_engine, make_shop):  # noqa: F811
    own = make_engine(engine.url, pool_pre_ping=True)
    own.connect().close()
    network.forget_connections(engine.url.port)
    async with asyncio.timeout(25):
        snapshot = await make_shop(on=own, **SHORT_TIMEOUT).snapshot("orders:A", lambda session: "state")
    assert snapshot.data == "state"


@ON_MYSQLDB_TOO
def test_a_slow_statement_is_not_cut_off(start_consumer, redis_client, effects):
    calls = []

    def handler(session, event):
        calls.append(event.data)
        session.execute(text("DO SLEEP(4)"))
        write(session, event)

    add_numbers(redis_client, "A", [1])
    start_consumer(handler, **SHORT_TIMEOUT)
    effects.wait_for(1)
    assert calls == [1]


def tcp_options(connection):
    driver = connection.connection.dbapi_connection
    with socket.fromfd(getattr(driver, "_sock", driver).fileno(), socket.AF_INET, socket.SOCK_STREAM) as found:
        names = (socket.TCP_USER_TIMEOUT, socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        options = [found.getsockopt(socket.IPPROTO_TCP, name) for name in names]
        return [*options, found.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)]


@pytest.mark.regular
@ON_MYSQLDB_TOO
def test_the_application_keeps_its_own_options(engine, make_engine, start_consumer, redis_client):
    own = make_engine(engine.url, pool_size=3, max_overflow=0, pool_pre_ping=True)
    with own.connect() as connection:
        usual = tcp_options(connection)
    seen = []

    def handler(session, event):
        with own.connect() as other:
            seen.extend([tcp_options(session.connection()), tcp_options(other)])

    add_numbers(redis_client, "A", [1])
    relay = start_consumer(handler, on=own)
    relay.facts.wait_for(ConsumerHandled)
    relay.stop()
    assert seen == [[30_000, 10, 5, 4, 1], usual]
    with own.connect() as first, own.connect() as second, own.connect() as third:
        assert list(map(tcp_options, (first, second, third))) == 3 * [usual]
