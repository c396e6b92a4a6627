"""A pytest plugin: which tests run on MariaDB 11.8, which are ``slow`` or a ``variant``, and the order of the files."""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases import FILES_ON_MARIADB_11

TESTS = Path(__file__).resolve().parents[1]

SLOW = (
    "alerts/", "dashboard/test_browser", "docs/test_chat", "docs/test_load_balancers", "game_server/e2e/", "hub/sdk/",
    "loadtest/test_bench", "loadtest/test_chaos.py", "loadtest/test_rooms", "loadtest/test_run", "server/",
    "outbox/test_interleavings",
)  # fmt: skip
"""Beginnings of paths. Also slow: tests with the marker, with a Python program of their own, or with more time."""
SLOW_TIMEOUT = 300
USUAL = {"_database_kind": "mariadb", "engine_driver": "pymysql", "redis_kind": "redis"}
"""A test with another value for one of these fixtures is a variant."""


# A wrapper, so that the markers are there before ``-m`` selects, and the order is set after pytest has set its own.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    items[:] = filter(_is_wanted, items)
    for item in items:
        given = _parameters(item)
        if any(given.get(name, usual) != usual for name, usual in USUAL.items()):
            item.add_marker("variant")
        if _is_slow(item, float(config.getini("timeout"))):
            item.add_marker("slow")
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT))
    yield
    if hasattr(config, "workerinput"):
        _spread(items)


def _parameters(item: pytest.Item) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _name(item: pytest.Item) -> str:
    return item.path.as_posix().removeprefix(f"{TESTS.as_posix()}/")


def _is_wanted(item: pytest.Item) -> bool:
    return (
        _parameters(item).get("_database_kind") != "maria11"
        or _name(item).removesuffix(".py") in FILES_ON_MARIADB_11
        or item.get_closest_marker("third_server") is not None
    )


def _is_slow(item: pytest.Item, usual_timeout: float) -> bool:
    timeout = item.get_closest_marker("timeout")
    return (
        item.get_closest_marker("slow") is not None
        or _name(item).startswith(SLOW)
        or "run_child" in getattr(item, "fixturenames", ())
        or (timeout is not None and timeout.args[0] > usual_timeout)
    )


def _spread(items: list[pytest.Item]) -> None:
    """Order the files for several processes, each of which takes the next file.

    The files of a folder are spread over the whole run, so that load tests or browsers seldom run at the same time.
    Files with slow tests are in its first two thirds, so that no core waits for one of them at the end.
    """
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    groups = defaultdict(list)
    for path in sorted({item.path for item in items}):
        groups[path.parent, path in slow].append(path)
    place = {}
    for number, ((_, is_slow), paths) in enumerate(groups.items()):
        for index, path in enumerate(paths):
            place[path] = (index + number / len(groups)) / len(paths) * (2 / 3 if is_slow else 1)
    items.sort(key=lambda item: (place[item.path], item.path))
