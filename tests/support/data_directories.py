"""A pytest plugin: a new database server copies an empty data directory, because initialising one takes seconds.

The first server of each version leaves its directory in ``build``. The tests of the servers themselves use no copy.
"""

import fcntl
import shutil
from pathlib import Path

import pytest

from loadtest.harness.program import ROOT
from zzol_relay.embedded import DatabaseServer

_TEMPLATES = ROOT / "build" / "data-directories"
_initialise = DatabaseServer._initialise


def _copy_or_initialise(server: DatabaseServer, data: Path) -> None:
    template = _TEMPLATES / f"{server.kind}-{server.version}"
    _TEMPLATES.mkdir(parents=True, exist_ok=True)
    with Path(f"{template}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            if not template.exists():
                _initialise(server, data)
                _save(data, template)
                return
        finally:
            # Closing is not enough if another thread has forked meanwhile.
            fcntl.flock(lock, fcntl.LOCK_UN)
    shutil.copytree(template, data)


def _save(data: Path, template: Path) -> None:
    partial = Path(f"{template}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    # This file has MySQL's server_uuid, which must differ between a primary and its replica.
    shutil.copytree(data, partial, ignore=shutil.ignore_patterns("auto.cnf"))
    partial.rename(template)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    tests_the_servers = item.path.is_relative_to(ROOT / "tests" / "embedded")
    DatabaseServer._initialise = _initialise if tests_the_servers else _copy_or_initialise
