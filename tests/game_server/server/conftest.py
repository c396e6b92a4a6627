"""Databases with the tables of the relay and of the game.

MariaDB is enough for the game, because its SQL is simple. The demo runs on MySQL where there is one.
"""

import pytest
from sqlalchemy import Engine

from tests.support.game import prepare


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Run these tests only on MariaDB."""
    return "mariadb"


@pytest.fixture
def engine(engine: Engine) -> Engine:
    """The usual ``engine``, with the game's tables."""
    prepare(engine)
    return engine


@pytest.fixture
def sqlite_engine(sqlite_engine: Engine) -> Engine:
    """The usual ``sqlite_engine``, with the game's tables."""
    prepare(sqlite_engine)
    return sqlite_engine
