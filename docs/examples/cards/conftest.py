"""Start a temporary database and Redis for the tests, before the game is imported."""

import os
from collections.abc import Callable

import pytest

from zzol_relay import Relay
from zzol_relay.embedded import DatabaseServer, RedisServer

pytest_plugins = ["zzol_relay.testing.plugin"]


def pytest_configure(config: pytest.Config) -> None:
    database = DatabaseServer().start()
    config.add_cleanup(database.stop)
    redis = RedisServer().start()
    config.add_cleanup(redis.stop)
    os.environ["ZZOL_DATABASE_URL"] = database.url.replace("+pymysql", "+asyncmy")
    os.environ["ZZOL_REDIS_URL"] = redis.url
    os.environ["GAME_KEY"] = "only-for-these-tests-at-least-32-bytes"
    os.environ["GAME_TURN_SECONDS"] = "60"


@pytest.fixture(autouse=True)
def clean_relay(zzol_reset: Callable[[Relay], None]) -> None:
    """Begin each test without the events and timers of earlier ones."""
    from db import relay

    zzol_reset(relay)


@pytest.fixture(scope="session")
def zzol_app() -> object:
    """The application that the test players connect to."""
    from app import app

    return app
