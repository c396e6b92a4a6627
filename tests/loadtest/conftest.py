"""MariaDB as the database of the load tests."""

import pytest


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because clients see no difference between the servers."""
    return "mariadb"
