"""Start a temporary database and Redis for the tests, before the game is imported."""

import os

import pytest
from sqlalchemy import NullPool, create_engine, text

from zzol_relay import migrate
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
    migrate(database.url)


@pytest.fixture(autouse=True)
def no_old_timers() -> None:
    """Delete timers left by earlier tests, which pass_time() would otherwise fire too."""
    url = os.environ["ZZOL_DATABASE_URL"].replace("+asyncmy", "+pymysql")
    with create_engine(url, poolclass=NullPool).begin() as connection:
        connection.execute(text("DELETE FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL"))


@pytest.fixture(scope="session")
def zzol_app() -> object:
    """The application that the test players connect to."""
    from app import app

    return app
