"""Databases with the tables of the relay and of the game.

MariaDB is enough for the game, because its SQL is simple. The demo runs on MySQL where there is one.
"""

import pytest
from sqlalchemy import Engine

from tests.support.game import prepare


@pytest.fixture(scope="session")
def _database_kind() -> str:
    return "mariadb"


@pytest.fixture
def engine(engine: Engine) -> Engine:
    prepare(engine)
    return engine


@pytest.fixture
def sqlite_engine(sqlite_engine: Engine) -> Engine:
    prepare(sqlite_engine)
    return sqlite_engine
