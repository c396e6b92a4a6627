"""MariaDB as the database of the load tests."""

import pytest


@pytest.fixture(scope="session")
def _database_kind() -> str:
    # Clients see no difference between the servers.
    return "mariadb"
