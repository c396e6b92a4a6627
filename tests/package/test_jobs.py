"""No test can drop out of all jobs, and no job out of ``.ci/run`` or tests/README.md."""

import itertools
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.jobs import JOBS, REGULAR_JOBS, RELEASE_JOBS, TIERS, Traits
from tests.support.processes import ROOT
from tests.support.selection import FILE_MARKERS, TESTS, file_markers

SAMPLES = {
    "pytest.ini": "[pytest]\ntimeout = 120\naddopts = -p pytest_timeout -p no:unraisableexception\n",
    "test_plain.py": """
import pytest
def test_core(): ...
@pytest.mark.extended
def test_regular(): ...
@pytest.mark.release
def test_heavy(): ...
@pytest.mark.parametrize("_database_kind", ["mariadb", "mysql"])
@pytest.mark.parametrize("redis_kind", ["redis", "valkey"])
def test_varied(_database_kind, redis_kind): ...
@pytest.mark.parametrize(("_database_kind", "redis_kind"), [("mysql", "valkey")])
def test_only_together(_database_kind, redis_kind): ...
@pytest.mark.parametrize("_database_kind", ["mariadb", "mysql"])
@pytest.mark.parametrize("driver", ["aiosqlite"])
def test_on_sqlite(_database_kind, driver): ...
""",
    "test_manual.py": """
import pytest
pytestmark = [pytest.mark.docs, pytest.mark.release]
def test_page(): ...
@pytest.mark.regular
def test_readme(): ...
""",
    "test_browser.py": """
import pytest
pytestmark = pytest.mark.browsers
def test_screen(): ...
""",
}
COLLECT = """
import pytest
from tests.support import jobs, selection
class Report:
    def pytest_collection_finish(self, session):
        print("job", job, *sorted(item.name for item in session.items))
for job in jobs.JOBS:
    pytest.main(["--collect-only", "-qq", "--job", job], [selection, Report()])
"""


def test_a_test_with_any_markers_and_parameters_is_in_a_job():
    kinds = [Traits(tier, *flags) for tier in TIERS for flags in itertools.product((False, True), repeat=3)]
    assert [kind for kind in kinds if not any(job.runs(kind) for job in JOBS.values())] == []


def test_pytest_collects_every_file_that_defines_tests():
    """It looks only at ``test_*.py``. The other files with tests are programs that a test runs."""
    files = [path for path in (ROOT / "tests").rglob("*.py") if not path.match("test_*.py")]
    with_tests = [path for path in files if re.search(r"(?m)^(async )?def test_", path.read_text(encoding="utf-8"))]
    tests = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert [path for path in with_tests if path.stem not in tests] == []


def test_markers_and_parameters_choose_the_jobs(tmp_path):
    for name, code in SAMPLES.items():
        (tmp_path / name).write_text(code)
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output([sys.executable, "-c", COLLECT], cwd=tmp_path, env=env, text=True, timeout=100)
    assert {job: tests.split() for job, tests in re.findall(r"(?m)^job (\w+)(.*)", output) if tests} == {
        "core": ["test_core", "test_on_sqlite[aiosqlite-mariadb]", "test_varied[redis-mariadb]"],
        "regular": ["test_readme", "test_regular"],
        "heavy": ["test_heavy"],
        "mysql9": ["test_only_together[mysql-valkey]", "test_varied[redis-mysql]"],
        "variants": ["test_varied[valkey-mariadb]"],
        "browsers": ["test_screen"],
        "docs": ["test_page", "test_readme"],
    }


def collect(directory, files, *options):
    """Collect ``files`` in a separate run of pytest that has only the selection plugin."""
    for name, code in {"pytest.ini": SAMPLES["pytest.ini"], **files}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(code)
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.selection", "--collect-only", "-q", *options]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=100)


def test_files_marked_imports_only_the_files_with_one_of_the_markers(tmp_path):
    files = {
        "test_one_line.py": "import pytest\npytestmark = pytest.mark.quick\ndef test_a(): ...",
        "test_list.py": "import pytest\npytestmark = [\n pytest.mark.docs,\n pytest.mark.newest,\n]\ndef test_b(): ...",
        "test_other_marker.py": "import not_installed\npytestmark = pytest.mark.main_path",
        "unmarked/conftest.py": "import not_installed",
        "unmarked/test_unmarked.py": "import not_installed",
    }
    done = collect(tmp_path, files, "--files-marked=quick", "--files-marked=newest")
    assert done.returncode == 0, done.stdout
    assert sorted(re.findall(r"::(\w+)", done.stdout)) == ["test_a", "test_b"]


def test_a_file_marker_on_a_single_test_is_refused(tmp_path):
    done = collect(tmp_path, {"test_one.py": "import pytest\n@pytest.mark.quick\ndef test_a(): ..."})
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "put the marker quick in the file's pytestmark" in done.stderr


def test_a_regular_marker_from_another_file_is_refused(tmp_path):
    files = {
        "markers.py": "import pytest\nALWAYS = pytest.mark.regular",
        "test_one.py": "from markers import ALWAYS\n@ALWAYS\ndef test_a(): ...",
    }
    done = collect(tmp_path, files)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "write pytest.mark.regular in the test's own file" in done.stderr


def test_each_file_marker_has_files_a_make_target_and_a_row_in_the_readme():
    assert {marker for path in TESTS.rglob("test_*.py") for marker in file_markers(path)} == set(FILE_MARKERS)
    assert set(re.findall(r"--files-marked=(\w+)", (ROOT / "Makefile").read_text(encoding="utf-8"))) == set(
        FILE_MARKERS
    )
    page = (TESTS / "README.md").read_text(encoding="utf-8")
    assert [marker for marker in FILE_MARKERS if f"| `{marker}` |" not in page] == []


@pytest.fixture
def ci_run(tmp_path):
    """``ci_run(*arguments)`` gives its exit code and its calls of make. That make fails for the target ``test``."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / "make").write_text('#!/bin/sh\necho "make $*"\n[ "$1" != test ]\n')
    (tmp_path / "make").chmod(0o755)

    def run(*arguments):
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        done = subprocess.run(["bash", tmp_path / ".ci/run", *arguments], env=env, capture_output=True, text=True)
        return done.returncode, re.findall(r"(?m)^make (\w.*) VENV=", done.stdout)

    return run


def test_ci_runs_the_regular_jobs_also_after_a_failure(ci_run):
    assert list(REGULAR_JOBS) == ["core", "regular"]
    assert ci_run() == (1, ["test", "test-regular", "test-mysql8"])


def test_a_release_runs_all_other_jobs(ci_run):
    expected = [f"test-tier TIER={job}" if job in TIERS else f"test-job JOB={job}" for job in RELEASE_JOBS]
    assert ci_run("release") == (0, [*expected, "quick-oldest", "quick-newest"])


def test_the_job_newest_installs_what_the_readme_does():
    requirement = re.search(r"(?m)^pip install (.*)", (ROOT / "README.md").read_text(encoding="utf-8"))[1]
    recipe = (ROOT / "Makefile").read_text(encoding="utf-8").partition("\nnewest-venv:")[2]
    assert re.search(r"pip install .*", recipe)[0].endswith(requirement)


def test_an_unknown_job_is_refused(ci_run):
    assert ci_run("browser") == (2, [])


def test_the_readme_of_the_tests_names_each_job():
    page = (ROOT / "tests/README.md").read_text(encoding="utf-8").partition("\n## Jobs\n")[2].partition("\n## ")[0]
    assert [job for job in JOBS if f"`{job}`" not in page] == []
