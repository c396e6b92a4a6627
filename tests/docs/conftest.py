"""Runs the code of documentation pages against the private servers of the tests."""

from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import Engine

from tests.support.chromium import _chromium, browser  # noqa: F401 - fixtures
from tests.support.pages import Page
from tests.support.processes import ROOT, Child
from zzol_relay.embedded import RedisServer


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because the pages do not depend on the kind of server."""
    return "mariadb"


@pytest.fixture
def long_timeouts() -> dict[str, str]:
    """Environment variables with which an event is in Redis when its commit returns, also on a busy machine."""
    return {"ZZOL_COMMIT_WAIT": "9", "ZZOL_POLLER_DELAY": "10", "ZZOL_REDIS_TIMEOUT": "10"}


@pytest.fixture
def page(engine: Engine, redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Page]:
    """``page("guides/direct.md")``, with the addresses of the test's servers in its code."""
    monkeypatch.setenv("ZZOL_REDIS_TIMEOUT", "10")
    servers = {
        "mysql+pymysql://app:secret@127.0.0.1/game": engine.url.render_as_string(hide_password=False),
        "redis://127.0.0.1:6379/0": redis_server.url,
    }
    return lambda name: Page(name, servers)


@pytest.fixture
def run_program(
    tmp_path: Path,
    engine: Engine,
    redis_server: RedisServer,
    run_child: Callable[..., Child],
    long_timeouts: dict[str, str],
) -> Callable[..., Child]:
    """``run_program(page, "script.py", *arguments, **env)`` starts one of the page's programs.

    If ``program`` is none of them, it is source code that runs beside them.
    """

    def run(page: Page, program: str, *arguments: str, driver: str = "pymysql", **env: str) -> Child:
        page.write_programs(tmp_path)
        url = engine.url.set(drivername=f"mysql+{driver}").render_as_string(hide_password=False)
        servers = {"DATABASE_URL": url, "ZZOL_REDIS_URL": redis_server.url, "PYTHONPATH": f"{tmp_path}:{ROOT}"}
        script = tmp_path / program if program in page.programs else program
        return run_child(script, *arguments, **(long_timeouts | servers | env))

    return run
