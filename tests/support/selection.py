"""A pytest plugin: the tiers of the suite, the markers that are set for you, and the order of the files.

A test's markers decide its tier. A test without one is in ``core``, which ``make test`` runs. They also
decide its jobs: see ``jobs.py``.
"""

import functools
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.databases import FILES_ON_MARIADB_11
from tests.support.jobs import FILE_TIERS, JOBS, TIERS, Traits

TESTS = Path(__file__).resolve().parents[1]

EXTENDED_MARKERS = ("extended", "release", "timed", "variant")
"""In any other file, a test with one of these is in the tier ``extended``."""

FILE_MARKERS = {
    "quick": "make quick: unit tests that need no server, and one file for each main delivery path",
    "main_path": "make quick-oldest and quick-newest: the main paths, and code that depends on a library's version",
    "newest": "make quick-newest: further code that a new version of a library may break",
    "driver_tls": "make test-tls: the relay's TLS compared with that of each database driver",
    "locks_and_plans": "make test-mysql8: code that depends most on the server's locks and its optimizer",
}
"""Markers for the ``pytestmark`` of a file, which ``--files-marked`` selects without importing the other files.

``-k`` also matches the names of markers, so these names must not contain that of a server or a driver.
"""

SLOW = (
    "alerts/", "dashboard/test_browser", "docs/test_chat", "docs/test_load_balancers", "game_server/e2e/",
    "game_server/test_demo", "hub/godot/", "hub/sdk/", "loadtest/test_bench", "loadtest/test_chaos.py",
    "loadtest/test_rooms", "loadtest/test_run", "server/", "recovery/test_schedules",
)  # fmt: skip
"""Beginnings of paths. Also slow: tests with the marker, with a Python program of their own, or with more time."""
SLOW_TIMEOUT = 300
HEAVY = (
    "app/", "base/", "cleanup/", "cli/", "consumers/", "dashboard/", "dead_letters/", "django/", "hub/", "operations/",
    "outbox/", "recovery/", "reshard/", "server/",
)  # fmt: skip
"""Folders whose ``extended`` tests run in the job ``heavy``, to keep ``.ci/run`` under 20 minutes."""
USUAL = {"_database_kind": "mariadb", "engine_driver": "pymysql", "redis_kind": "redis"}
"""A test with another value for one of these fixtures is a variant."""
ON_SQLITE = ("sqlite", "pysqlite", "aiosqlite")
"""A test with one of these parameters uses SQLite instead of its server, so it isn't repeated on the other servers."""

_MARKERS = (
    "slow: takes seconds, or starts programs or a browser",
    "variant: repeats a test on another database server, driver or Redis",
    "third_server: runs on MariaDB 11.8 too",
    "timed: its subject is time, so a machine that stands still for seconds makes it fail",
    "extended: costs too much time for make test, or needs something that it does not install",
    "release: runs only for a release, because it takes much CPU time or needs a further program",
    "regular: runs in every .ci/run, although its file runs only for a release",
    *(f"{name}: the tier of a whole file, for {what}" for name, what in FILE_TIERS.items()),
    *(f"{name}: a whole file, for {what}" for name, what in FILE_MARKERS.items()),
)
_FILE_TIER = re.compile(rf"^pytestmark = \[?\s*pytest\.mark\.({'|'.join(FILE_TIERS)})\b", re.MULTILINE)
_PYTESTMARK = re.compile(r"^pytestmark = .*(?:\n .*)*", re.MULTILINE)


def first_few(values: Sequence[Any], count: int) -> list[Any]:
    """Parameters, such as seeds. The first ``count`` are in the tier ``core``, and the others in ``extended``."""
    return [*values[:count], *(pytest.param(value, marks=pytest.mark.extended) for value in values[count:])]


def seeds(usual: Sequence[int]) -> Sequence[Any]:
    """The number or inclusive range in ``TEST_SEEDS``, or else the usual seeds, of which the first is in ``core``."""
    first, _, last = os.environ.get("TEST_SEEDS", "").partition("-")
    return range(int(first), int(last or first) + 1) if first else first_few(usual, 1)


@functools.cache
def file_tier(path: Path) -> str | None:
    """The tier with which the file's ``pytestmark`` begins, if any. It does not import the file."""
    found = _FILE_TIER.search(path.read_text(encoding="utf-8"))
    return found[1] if found else None


@functools.cache
def file_markers(path: Path) -> frozenset[str]:
    """The ``FILE_MARKERS`` in the file's ``pytestmark``. It does not import the file."""
    found = _PYTESTMARK.search(path.read_text(encoding="utf-8"))
    return frozenset(re.findall(r"pytest\.mark\.(\w+)", found[0] if found else "")).intersection(FILE_MARKERS)


@functools.cache
def _mentions_regular(path: Path) -> bool:
    return "mark.regular" in path.read_text(encoding="utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run only this tier; you can repeat it")
    parser.addoption("--job", choices=JOBS, help="run only the tests of this job of .ci/run")
    parser.addoption(
        "--files-marked",
        action="append",
        choices=FILE_MARKERS,
        help="import and run only the files with this marker; you can repeat it",
    )


def pytest_configure(config: pytest.Config) -> None:
    for marker in _MARKERS:
        config.addinivalue_line("markers", marker)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """``-n auto``. Most tests wait for half of their time, but those of ``FILE_TIERS`` run many programs."""
    return 2 * _cores() if _tiers(config).isdisjoint(FILE_TIERS) else _cores() + 1


def _tiers(config: pytest.Config) -> set[str]:
    tiers = set(config.getoption("tier") or TIERS)
    if job := config.getoption("job"):
        tiers.intersection_update(JOBS[job].tiers)
    return tiers


def _cores() -> int:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    # Each process has servers of its own, and with more of them the longest file decides the time.
    return min(cores, 8)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if _tiers(config) == set(TIERS) and not config.getoption("files_marked"):
        return None
    wanted = {tier if tier in FILE_TIERS else None for tier in _tiers(config)}
    files = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
    is_wanted = any(
        _has_wanted_marker(file, config) and file_tier(file) in wanted and _may_have_tests_of_job(file, config)
        for file in files
        if file.match("test_*.py")
    )
    # None leaves the decision to pytest.
    return None if is_wanted else True


def _has_wanted_marker(path: Path, config: pytest.Config) -> bool:
    wanted = config.getoption("files_marked")
    return not wanted or not file_markers(path).isdisjoint(wanted)


def _may_have_tests_of_job(path: Path, config: pytest.Config) -> bool:
    """Importing and parametrizing a file takes time in every process, and ``regular`` needs few of those in HEAVY."""
    is_heavy = file_tier(path) is None and _name(path).startswith(HEAVY)
    return config.getoption("job") != "regular" or not is_heavy or _mentions_regular(path)


# A wrapper, so that the markers are there before ``-m`` selects, and the order is set after pytest has set its own.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    items[:] = _one_variation_at_a_time(list(filter(_is_wanted, items)))
    for item in items:
        _check_file_markers(item)
        if _is_variant(item):
            item.add_marker("variant")
        if _is_slow(item, float(config.getini("timeout"))):
            item.add_marker("slow")
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT))
    is_selected = {
        item: _is_selected(_traits(item), config) and _has_wanted_marker(item.path, config) for item in items
    }
    config.hook.pytest_deselected(items=[item for item in items if not is_selected[item]])
    items[:] = [item for item in items if is_selected[item]]
    yield
    if hasattr(config, "workerinput"):
        _spread(items)


def _check_file_markers(item: pytest.Item) -> None:
    """Reject a marker that ``--files-marked`` or ``--job`` would overlook, because they don't import every file."""
    if item.get_closest_marker("regular") and not _mentions_regular(item.path):
        raise pytest.UsageError(f"{item.nodeid}: write pytest.mark.regular in the test's own file")
    markers = {marker.name for marker in item.iter_markers()}.intersection(FILE_MARKERS)
    if markers and (misplaced := markers - file_markers(item.path)):
        raise pytest.UsageError(f"{item.nodeid}: put the marker {misplaced.pop()} in the file's pytestmark")


def _is_selected(test: Traits, config: pytest.Config) -> bool:
    job = config.getoption("job")
    return test.tier in _tiers(config) and (job is None or JOBS[job].runs(test))


def _traits(item: pytest.Item) -> Traits:
    tier = _tier_of(item)
    # The closest marker comes first: that of the parameter or the function, and then that of the file.
    chosen = [marker.name for marker in item.iter_markers() if marker.name in ("release", "regular")]
    is_heavy = tier == "extended" and _name(item.path).startswith(HEAVY)
    return Traits(
        tier=tier,
        is_variant=item.get_closest_marker("variant") is not None,
        is_on_mysql=_parameters(item).get("_database_kind") == "mysql",
        is_for_releases=chosen[0] == "release" if chosen else is_heavy or tier == "browsers",
    )


def _tier_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    of_file = file_tier(item.path)
    if misplaced := markers.intersection(FILE_TIERS) - {of_file}:
        raise pytest.UsageError(f"{item.nodeid}: put the marker {misplaced.pop()} first in the file's pytestmark")
    return of_file or ("core" if markers.isdisjoint(EXTENDED_MARKERS) else "extended")


def _parameters(item: pytest.Item) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _name(path: Path) -> str:
    return path.as_posix().removeprefix(f"{TESTS.as_posix()}/")


def _is_wanted(item: pytest.Item) -> bool:
    given = _parameters(item)
    kind = given.get("_database_kind", "mariadb")
    if kind != "mariadb" and any(isinstance(value, str) and value in ON_SQLITE for value in given.values()):
        return False
    return (
        kind != "maria11"
        or _name(item.path).removesuffix(".py") in FILES_ON_MARIADB_11
        or item.get_closest_marker("third_server") is not None
    )


def _is_variant(item: pytest.Item) -> bool:
    return bool(_variations(item))


def _variations(item: pytest.Item) -> frozenset[str]:
    """The servers and drivers that it has in place of the usual ones."""
    given = _parameters(item)
    others = {str(given[name]) for name, usual in USUAL.items() if given.get(name, usual) != usual}
    needs_mysqlclient = any(isinstance(value, str) and value == "mysqldb" for value in given.values())
    return frozenset(others | {"mysqldb"} if needs_mysqlclient else others)


def _one_variation_at_a_time(items: list[pytest.Item]) -> list[pytest.Item]:
    """Leave out a test with several variations, if its function also runs with each of them alone."""
    alone = defaultdict(set)
    for item in items:
        if len(variations := _variations(item)) == 1:
            alone[_function(item)] |= variations
    return [item for item in items if len(_variations(item)) < 2 or not _variations(item) <= alone[_function(item)]]


def _function(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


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
