"""A pytest plugin: the two parts of the suite, the markers that are set for you, and the order of the files.

``--part 1`` is ``make test``. It needs MariaDB, Redis and the extra ``test``. ``--part 2`` is all the rest:
what needs more than that, and the further cases of each feature, which ``further_cases.py`` lists.
"""

import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.databases import FILES_ON_MARIADB_11
from tests.support.further_cases import FURTHER_CASES
from tests.support.scheduling import FewerForHeavyFiles

TESTS = Path(__file__).resolve().parents[1]

SECOND_PART = (
    # Load tests, benchmarks and the chaos run.
    "loadtest/",
    # Earlier releases.
    "compat/",
    "upgrades/",
    # The manual, the alerts and the wheel.
    "alerts/",
    "docs/",
    "django/test_guide.py",
    "package/test_wheel.py",
    # Browsers, proxies and other languages.
    "consumers/test_webhook_backends.py",
    "dashboard/test_browser.py",
    "dashboard/test_browser_incident.py",
    "hub/http/test_client_libraries.py",
    "hub/http/test_cookies_in_browser.py",
    "hub/http/test_event_source_in_browser.py",
    "hub/http/test_manual_in_browser.py",
    "hub/sdk/",
    "server/test_blocked_websockets.py",
    "server/test_examples.py",
    "server/test_node_game.py",
    "server/test_restarts.py",
    # Other people's process managers.
    "app/test_gevent.py",
    "django/test_servers.py",
    # The example game.
    "game_server/",
)
"""Beginnings of paths. The first part does not import these files, so it need not install what they import."""
FIRST_PART = ("game_server/test_demo.py", "upgrades/test_surface.py")
"""Exceptions from ``SECOND_PART``."""
SECOND_PART_MARKERS = ("variant", "timed", "second_part")
"""A test with one of these belongs to the second part, whatever its file."""

SLOW = (
    "alerts/", "dashboard/test_browser", "docs/test_chat", "docs/test_load_balancers", "game_server/e2e/",
    "game_server/test_demo", "hub/sdk/", "loadtest/test_bench", "loadtest/test_chaos.py", "loadtest/test_rooms",
    "loadtest/test_run", "server/", "recovery/test_schedules",
)  # fmt: skip
"""Beginnings of paths. Also slow: tests with the marker, with a Python program of their own, or with more time."""
SLOW_TIMEOUT = 300
USUAL = {"_database_kind": "mariadb", "engine_driver": "pymysql", "redis_kind": "redis"}
"""A test with another value for one of these fixtures is a variant."""

_MARKERS = (
    "slow: takes seconds, or starts programs or a browser",
    "variant: repeats a test on another database server, driver or Redis",
    "third_server: runs on MariaDB 11.8 too",
    "timed: its subject is time, so a machine that stands still for seconds makes it fail",
    "second_part: needs an earlier release or something that the first part does not install, or is a further case",
)
_chooses_processes = pytest.StashKey[bool]()


def first_few(values: Sequence[Any], count: int) -> list[Any]:
    """Parameters, such as seeds, of which the first part runs the first ``count`` and the second part the others."""
    return [*values[:count], *(pytest.param(value, marks=pytest.mark.second_part) for value in values[count:])]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=int, choices=(1, 2), help="run only this part of the suite; 1 is make test")


def pytest_configure(config: pytest.Config) -> None:
    for marker in _MARKERS:
        config.addinivalue_line("markers", marker)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """``-n auto``. Most tests wait for half of their time. One in a file of ``SECOND_PART`` runs many programs."""
    config.stash[_chooses_processes] = True
    return _cores() + 1 if config.getoption("part") is None else 2 * _cores()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> FewerForHeavyFiles | None:
    """With ``-n auto``, the second part has fewer processes when it comes to the files of ``SECOND_PART``."""
    is_second_part_by_files = config.getoption("part") == 2 and config.getoption("dist") == "loadfile"
    if not is_second_part_by_files or _chooses_processes not in config.stash:
        return None
    return FewerForHeavyFiles(config, log, lambda file: _is_heavy(config.rootpath / file), limit=_cores() + 1)


def _cores() -> int:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    # Each process has servers of its own, and with more of them the longest file decides the time.
    return min(cores, 8)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("part") != 1:
        return None
    name = _name(collection_path)
    if collection_path.is_dir():
        name += "/"
    leads_to_first_part = any(path.startswith(name) for path in FIRST_PART)
    # None leaves the decision to pytest.
    return True if file_is_in_second_part(name) and not leads_to_first_part else None


# A wrapper, so that the markers are there before ``-m`` selects, and the order is set after pytest has set its own.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    items[:] = filter(_is_wanted, items)
    for item in items:
        if _is_variant(item):
            item.add_marker("variant")
        if _is_slow(item, float(config.getini("timeout"))):
            item.add_marker("slow")
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT))
    part = config.getoption("part")
    if part is not None:
        config.hook.pytest_deselected(items=[item for item in items if _part_of(item) != part])
        items[:] = [item for item in items if _part_of(item) == part]
    yield
    if hasattr(config, "workerinput"):
        _spread(items)
        if part == 2:
            items.sort(key=lambda item: _is_heavy(item.path))


def file_is_in_second_part(name: str) -> bool:
    """``name`` is a path below ``tests``."""
    has_only_further_cases = FURTHER_CASES.get(name.removesuffix(".py")) == ()
    return _needs_more(name) or has_only_further_cases


def is_further_case(name: str, function: str) -> bool:
    """Whether ``FURTHER_CASES`` leaves this test function of the file ``name`` to the second part."""
    staying = FURTHER_CASES.get(name.removesuffix(".py"))
    return staying is not None and function.removeprefix("test_") not in staying


def _is_heavy(path: Path) -> bool:
    return _needs_more(_name(path))


def _needs_more(name: str) -> bool:
    return name.startswith(SECOND_PART) and name not in FIRST_PART


def _part_of(item: pytest.Item) -> int:
    is_marked = any(item.get_closest_marker(marker) for marker in SECOND_PART_MARKERS)
    name = _name(item.path)
    function = item.name.partition("[")[0]
    return 2 if is_marked or file_is_in_second_part(name) or is_further_case(name, function) else 1


def _parameters(item: pytest.Item) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _name(path: Path) -> str:
    return path.as_posix().removeprefix(f"{TESTS.as_posix()}/")


def _is_wanted(item: pytest.Item) -> bool:
    return (
        _parameters(item).get("_database_kind") != "maria11"
        or _name(item.path).removesuffix(".py") in FILES_ON_MARIADB_11
        or item.get_closest_marker("third_server") is not None
    )


def _is_variant(item: pytest.Item) -> bool:
    given = _parameters(item)
    needs_mysqlclient = any(isinstance(value, str) and value == "mysqldb" for value in given.values())
    return needs_mysqlclient or any(given.get(name, usual) != usual for name, usual in USUAL.items())


def _is_slow(item: pytest.Item, usual_timeout: float) -> bool:
    timeout = item.get_closest_marker("timeout")
    return (
        item.get_closest_marker("slow") is not None
        or _name(item.path).startswith(SLOW)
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
