"""pytest fixtures for a private database, a private Redis, a relay that uses both, and simulated players.

Enable them in your root ``conftest.py`` with ``pytest_plugins = ["zzol_relay.testing.plugin"]``. To override a fixture,
define one with the same name. ``zzol_streams`` and ``zzol_app`` have no defaults, so you must define them to use
the ``zzol_relay`` and ``zzol_players`` fixtures, respectively.
"""

from __future__ import annotations

import functools
import inspect
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import pytest
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.errors import ConfigurationError, EmbeddedServiceError
from zzol_relay.embedded import DatabaseServer, RedisServer, Server
from zzol_relay.migrations import migrate
from zzol_relay.testing.clock import reset_clock, running_clock
from zzol_relay.testing.own_relay import reset_relay
from zzol_relay.testing.redis.keys import LeftoverKeys
from zzol_relay.testing.sql import Cleaner

if TYPE_CHECKING:
    from zzol_relay.loadtest import Player

__all__ = [
    "zzol_app",
    "zzol_database",
    "zzol_engine",
    "zzol_players",
    "zzol_redis",
    "zzol_relay",
    "zzol_reset",
    "zzol_settings",
    "zzol_streams",
]

S = TypeVar("S", bound=Server)


@contextmanager
def _running(server: type[S], fixture: str) -> Iterator[S]:
    try:
        started = server().start()
    except EmbeddedServiceError as error:
        pytest.fail(
            f"the fixture {fixture} could not start a server: {error}\nOr define a fixture {fixture} with the attribute"
            " 'url' of a server of your own.",
            pytrace=False,
        )
    with started:
        yield started


@pytest.fixture(scope="session")
def zzol_database() -> Iterator[DatabaseServer]:
    """A private MariaDB server, or MySQL as a fallback. ``zzol_database.url`` points to its first database."""
    with _running(DatabaseServer, "zzol_database") as server:
        yield server


@pytest.fixture(scope="session")
def zzol_redis() -> Iterator[RedisServer]:
    """A private Redis or Valkey at ``zzol_redis.url``."""
    with _running(RedisServer, "zzol_redis") as server:
        yield server


@pytest.fixture(scope="session")
def zzol_settings() -> dict[str, Any]:
    """Settings for the ``zzol_relay`` fixture. The defaults shorten poll intervals and retry delays."""
    return {
        "poll_interval": 0.05,
        "predecessor_wait": 0.02,
        "reconnect_delay": 0.02,
        "reconnect_delay_max": 0.1,
        "retry_delay": 0.05,
    }


@pytest.fixture(scope="session")
def _zzol_migrated(zzol_database: DatabaseServer, zzol_settings: dict[str, Any]) -> str:
    migrate(zzol_database.url, settings=Settings.load({}, **zzol_settings))
    return zzol_database.url


@pytest.fixture
def zzol_engine(_zzol_migrated: str) -> Iterator[Engine]:
    """An engine for the private database, with the relay's tables. **Every table is emptied** after the test.

    If you override this fixture, create the relay's tables with ``zzol_relay.migrate`` and empty them yourself.
    """
    engine = create_engine(_zzol_migrated)
    cleaner = Cleaner(engine)
    yield engine
    cleaner.empty()
    engine.dispose()


@pytest.fixture
def zzol_streams() -> Sequence[Stream]:
    """The streams of ``zzol_relay``. Define this fixture in your ``conftest.py``."""
    raise pytest.UsageError(
        "zzol_relay needs to know your streams: override the fixture zzol_streams in your conftest.py,"
        " def zzol_streams(): return [Stream(name=…), …]"
    )


@pytest.fixture
def zzol_relay(
    zzol_engine: Engine, zzol_redis: RedisServer, zzol_streams: Sequence[Stream], zzol_settings: dict[str, Any]
) -> Iterator[Relay]:
    """An unstarted relay with empty streams.

    It publishes when you call ``run_relay_once(zzol_relay)``, or inside ``with zzol_relay:``. Use ``run_consumers`` to
    run its consumers, which may be ``def`` or ``async def``. The relay ignores ``ZZOL_…`` environment variables.
    """
    options = {"key_prefix": f"test-{uuid.uuid4().hex[:12]}", "redis_url": zzol_redis.url} | zzol_settings
    relay = Relay(zzol_engine, zzol_streams, settings=Settings.load({}, **options))
    process_of(relay).consumers.async_engine = functools.cache(lambda: _async_twin(zzol_engine))
    # Tests must not depend on the time of day.
    process_of(relay).declared_schedules.are_enabled = False
    reset_clock(relay)
    keys = LeftoverKeys()
    if "key_prefix" not in zzol_settings:
        keys.add(relay)
    yield relay
    relay.stop()
    keys.delete()


@pytest.fixture
def zzol_reset(request: pytest.FixtureRequest) -> Callable[[Relay], None]:
    """A function that prepares your application's own relay for a test. Call it in an autouse fixture.

    ``zzol_reset(relay)`` creates the relay's tables, **deletes their rows and the relay's Redis keys,** and resets the
    test clock. Recurring events then occur only in ``pass_time``. Your own tables stay as they are.

    It refuses a running relay, and one whose servers were neither started by this process nor named by the fixtures
    ``zzol_database`` and ``zzol_redis``. ``zzol_players`` restarts the application for each test that uses it.
    """
    return lambda relay: reset_relay(relay, lambda fixture: request.getfixturevalue(fixture).url)


def _async_twin(engine: Engine) -> AsyncEngine:
    """An ``AsyncEngine`` for the same database. It has no pool, so that it works on any event loop."""
    backend = engine.url.get_backend_name()
    drivers = ("aiosqlite",) if backend == "sqlite" else ("asyncmy", "aiomysql")
    for driver in drivers:
        if find_spec(driver) is not None:
            return create_async_engine(engine.url.set(drivername=f"{backend}+{driver}"), poolclass=NullPool)
    raise ConfigurationError(f"an async def handler needs a driver for asyncio: install {' or '.join(drivers)}")


@pytest.fixture(scope="session")
def zzol_app() -> Any:
    """The ASGI application for ``zzol_players``. Define this fixture in your ``conftest.py``, with session scope."""
    raise pytest.UsageError(
        "zzol_players needs your ASGI application: override the fixture zzol_app in your conftest.py,"
        ' @pytest.fixture(scope="session") def zzol_app(): return app'
    )


def _on_the_sessions_loop(scope: Literal["session", "function"]) -> Callable[[Any], Any]:
    """Return a decorator for async fixtures that run on the test session's event loop.

    If pytest-asyncio is missing or too old, only the tests that use such a fixture fail.
    """
    with suppress(ImportError):
        import pytest_asyncio

        if "loop_scope" in inspect.signature(pytest_asyncio.fixture).parameters:
            return pytest_asyncio.fixture(scope=scope, loop_scope="session")

    def explain() -> None:
        raise pytest.UsageError("zzol_players needs pytest-asyncio 0.24 or later: install it")

    return lambda function: pytest.fixture(explain, scope=scope, name=function.__name__)


class _Served:
    """The application, which keeps running from one test to the next unless it is stopped."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._stack = AsyncExitStack()
        self._port = 0

    async def port(self) -> int:
        try:
            from zzol_relay.testing.players import serving
        except ModuleNotFoundError as error:
            needs = f"zzol_players needs {error.name}: install the extra zzol-relay[loadtest]"
            raise pytest.UsageError(needs) from None
        self._port = self._port or await self._stack.enter_async_context(serving(self._app))
        return self._port

    async def stop(self) -> None:
        self._port = 0
        await self._stack.aclose()


@_on_the_sessions_loop("session")
async def _zzol_served(zzol_app: Any, request: pytest.FixtureRequest) -> AsyncIterator[_Served]:
    served = _Served(zzol_app)
    # A test's own fixtures may rely on the application's lifespan, except that a reset must come before it.
    if "zzol_reset" not in request.fixturenames:
        await served.port()
    yield served
    await served.stop()


@_on_the_sessions_loop("function")
async def zzol_players(
    _zzol_served: _Served, request: pytest.FixtureRequest
) -> AsyncIterator[Callable[..., list[Player]]]:
    """A factory for load test players that use the ``zzol_app`` application: ``ann, bob = zzol_players(2)``.

    It also accepts your hub's path (``path="/ws"``) and the players' timeout in seconds (``patience=10.0``). Mark the
    test with ``pytest.mark.asyncio(loop_scope="session")``. Requires pytest-asyncio and the loadtest extra.
    """
    port = await _zzol_served.port()
    from zzol_relay.testing.players import Players

    players = Players(port)
    with running_clock():
        yield players
        try:
            await players._close()
        finally:
            if "zzol_reset" in request.fixturenames:
                await _zzol_served.stop()
