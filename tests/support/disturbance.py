"""A pytest plugin: ``--disturb SEED`` treats the tests as a bad machine does. Linux only.

Busy neighbours take processor time. And now and then the test's process, one of its programs or servers, or all of them
stand still for one to four seconds. No test and no wait is told of that.

The seed and the name of a test decide when it is frozen, so the same seed freezes it in the same way when it runs
alone. A smaller ``--disturb-gap`` freezes more tests of a run.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

_PROGRAM = str(Path(__file__).with_name("bad_machine.py"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--disturb", metavar="SEED", help="freeze processes of the tests, and add busy neighbours")
    parser.addoption("--disturb-gap", type=float, default=15.0, metavar="SECONDS", help="mean time until a freeze")
    parser.addoption("--disturb-neighbours", type=int, default=2, metavar="N", help="number of busy neighbours")


def pytest_configure(config: pytest.Config) -> None:
    seed = config.getoption("disturb")
    if seed is None:
        return
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(_Freezes(config, seed))
    elif sys.platform == "linux" and config.getoption("numprocesses", None):
        config.pluginmanager.register(_Run(config, seed))
    else:
        # Your shell would take a frozen pytest for one that you have stopped with Ctrl-Z.
        raise pytest.UsageError("--disturb needs Linux, and processes for the tests: add -n 1 or -n auto")


def _start(config: pytest.Config, *arguments: str) -> subprocess.Popen[str]:
    """Start a part of ``bad_machine``. It ends when its input is closed, so it also ends if this process is killed."""
    command = [sys.executable, _PROGRAM, *arguments]
    program = subprocess.Popen(command, stdin=subprocess.PIPE, text=True, bufsize=1, start_new_session=True)
    config.add_cleanup(program.communicate)
    return program


class _Run:
    """In the main process: the neighbours, and the line that sums up."""

    def __init__(self, config: pytest.Config, seed: str) -> None:
        self._seed = seed
        self._freezes = 0
        for number in range(config.getoption("disturb_neighbours")):
            _start(config, "neighbour", f"{seed} {number}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            self._freezes += getattr(report, "freezes", 0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.line(f"disturbed with the seed {self._seed}: {self._freezes} freezes")


class _Freezes:
    """In each process that runs tests: tells its freezer which test runs, and adds the freezes to a failure."""

    def __init__(self, config: pytest.Config, seed: str) -> None:
        self._seed = seed
        self._gap = config.getoption("disturb_gap")
        self._log = tempfile.NamedTemporaryFile("r")  # noqa: SIM115
        config.add_cleanup(self._log.close)
        self._freezer = _start(config, "freezer", str(self._gap), self._log.name)
        self._of_this_test: list[str] = []

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._of_this_test = []
        print(f"setup {self._seed} {nodeid!r}", file=self._freezer.stdin)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        # The clock starts again, because the setup takes seconds longer if this test is the first to need a server.
        print(f"test {self._seed} {item.nodeid!r}", file=self._freezer.stdin)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        self._of_this_test += self._log.readlines()
        # pytest-xdist sends a report to the main process with all its attributes.
        report.freezes = len(self._of_this_test)
        if report.failed:
            title = f"freezes of --disturb {self._seed} --disturb-gap {self._gap:g}"
            report.sections.append((title, "".join(self._of_this_test) or "none in this test"))
        return report
