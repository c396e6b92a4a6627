"""Reset an application's own relay between tests."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import URL, make_url

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.redis.connections.url import read_url
from zzol_relay.embedded import DatabaseServer, RedisServer
from zzol_relay.embedded.process import HOST
from zzol_relay.embedded.server import started_ports
from zzol_relay.migrations import migrate
from zzol_relay.testing.clock import reset_clock
from zzol_relay.testing.redis.keys import delete_keys
from zzol_relay.testing.sql import empty_relay_tables


def reset_relay(relay: Relay, url_of_fixture: Callable[[str], str]) -> None:
    """Give the relay empty tables, empty streams and a fresh test clock.

    ``url_of_fixture`` returns the URL of the fixture ``zzol_database`` or ``zzol_redis``.
    """
    process = process_of(relay)
    _refuse_other_servers(process.database.engine.url, relay.settings.redis_url, url_of_fixture)
    if process.is_running():
        raise ConfigurationError(
            "zzol_reset needs a relay that isn't running. Call it in an autouse fixture, and start the application in"
            " each test, as zzol_players does"
        )
    # Stopping drops what the relay remembers of its tables and streams.
    relay.stop()
    process.reopen()
    process.declared_schedules.are_enabled = False
    reset_clock(relay)
    migrate(process.database.engine, settings=relay.settings)
    empty_relay_tables(process.database)
    delete_keys(process.deployment.publisher.servers, [relay.settings.key_prefix])


def _refuse_other_servers(database: URL, redis_url: str, url_of_fixture: Callable[[str], str]) -> None:
    """Accept only servers that this process has started, or that the test suite's fixtures name."""
    is_private = database.host == HOST and database.port in started_ports(DatabaseServer)
    is_own_database = is_private and "unix_socket" not in database.query
    if not is_own_database and _place_of(database) != _place_of(make_url(url_of_fixture("zzol_database"))):
        raise _not_own("database", "DatabaseServer", "zzol_database")
    redis = read_url(redis_url)
    is_own_redis = any(redis.seeds == ((HOST, port),) for port in started_ports(RedisServer))
    if not is_own_redis and redis != read_url(url_of_fixture("zzol_redis")):
        raise _not_own("Redis", "RedisServer", "zzol_redis")


def _place_of(url: URL) -> tuple[object, ...]:
    return url.host, url.port, url.database, url.query.get("unix_socket")


def _not_own(what: str, server: str, fixture: str) -> ConfigurationError:
    return ConfigurationError(
        f"zzol_reset has deleted nothing, because the relay's {what} doesn't belong to the tests. Start a {server} in"
        f" pytest_configure() before the application is imported, or define the fixture {fixture} with the server's url"
    )
