"""A browser for the tests of a file, and MariaDB as their database."""

import pytest

from tests.support.chromium import _chromium, browser  # noqa: F401 - fixtures


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because clients see no difference between the servers."""
    return "mariadb"
