"""A pytest plugin: ``--durations-by-file=N`` lists the N files whose tests took longest.

On a busy machine a test mostly waits for others, so the list also has the processor time of the test's process and of
the programs that ended during the test. The shared servers are not included.

``--save-durations=FILE`` appends one line of JSON for each test. Its processor time includes the shared servers.
"""

import dataclasses
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest


@dataclasses.dataclass(slots=True)
class _Cost:
    tests: int = 0
    seconds: float = 0.0
    processor: float = 0.0


_costs: defaultdict[str, _Cost] = defaultdict(_Cost)
_processor_before = pytest.StashKey[float]()
_started = pytest.StashKey[float]()


def _processor_seconds(config: pytest.Config) -> float:
    times = [os.times()]
    if config.getoption("save_durations"):
        for program in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                times.append(program.cpu_times())
    return sum(each.user + each.system + each.children_user + each.children_system for each in times)


def _save(item: pytest.Item, processor: float) -> None:
    line = {
        "test": item.nodeid,
        "seconds": round(time.monotonic() - item.stash[_started], 2),
        "processor": round(processor, 2),
        "markers": sorted({marker.name for marker in item.iter_markers()}),
    }
    with open(item.config.getoption("save_durations"), "a", encoding="utf-8") as file:
        file.write(json.dumps(line) + "\n")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_processor_before] = _processor_seconds(item.config)
    item.stash[_started] = time.monotonic()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if report.when == "teardown":
        # pytest-xdist sends a report to the main process with all its attributes.
        now = _processor_seconds(item.config)
        report.processor = now - item.stash.get(_processor_before, now)
        if item.config.getoption("save_durations"):
            _save(item, report.processor)
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    cost = _costs[report.nodeid.partition("::")[0]]
    cost.seconds += report.duration
    if report.when == "teardown":
        cost.tests += 1
        cost.processor += getattr(report, "processor", 0.0)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    count = config.getoption("durations_by_file")
    if not count:
        return
    total = _Cost(
        tests=sum(cost.tests for cost in _costs.values()),
        seconds=sum(cost.seconds for cost in _costs.values()),
        processor=sum(cost.processor for cost in _costs.values()),
    )
    slowest = sorted(_costs.items(), key=lambda each: each[1].seconds, reverse=True)[:count]
    terminalreporter.section("durations by file")
    terminalreporter.line(f"{'seconds':>8} {'processor':>10} {'tests':>6}")
    for name, cost in [*slowest, (f"all {len(_costs)} files", total)]:
        terminalreporter.line(f"{cost.seconds:8.1f} {cost.processor:10.1f} {cost.tests:6}  {name}")
