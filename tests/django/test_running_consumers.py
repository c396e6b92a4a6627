"""``run_consumers()`` and ``pass_time()`` in a project's own tests, which are in ``jobs_project/town/tests.py``."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.django.job_setup import require_tasks
from tests.support.processes import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timeout(300)]

DJANGO = ("django test --no-input", r"Ran 25 tests")
PYTEST = ("pytest -q -p no:cacheprovider -p no:asyncio town/tests.py", r"\b27 passed")


@pytest.fixture
def run(tmp_path, child_env):
    require_tasks()
    shutil.copytree(Path(__file__).with_name("jobs_project"), tmp_path, dirs_exist_ok=True)

    def run(*command, **env):
        env = {**os.environ, **child_env, "PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "town_settings", **env}
        arguments = [sys.executable, "-W", "error", "-m", *command]
        done = subprocess.run(
            arguments, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=280, check=False
        )
        return done.returncode, done.stdout + done.stderr

    return run


def test_with_pytest_and_no_keys_are_left(run, redis_client):
    redis_client.set("test-0123456789ab:of-another-run", 1)
    code, output = run(*PYTEST[0].split())
    assert code == 0, output
    assert re.search(PYTEST[1], output)
    assert redis_client.keys() == ["test-0123456789ab:of-another-run"]


@pytest.mark.release
def test_in_parallel_on_sqlite_and_no_keys_are_left(run, redis_client):
    code, output = run(*DJANGO[0].split(), "--parallel=2", DATABASE_URL="sqlite:///default.sqlite3")
    assert code == 0, output
    assert re.search(DJANGO[1], output)
    assert redis_client.keys() == []


def test_without_redis(run, tmp_path):
    command = "django test --no-input town.tests.InATransaction"
    code, output = run(*command.split(), REDIS_URL=f"unix://{tmp_path}/missing.sock")
    assert code == 0, output
    assert "Ran 12 tests" in output


@pytest.mark.release
def test_real_events_are_never_handled(run):
    program = "from zzol_relay.django.testing import run_consumers; run_consumers()"
    code, output = run("django", "shell", "-c", program)
    assert code == 1
    assert "is not a test database" in output


ONE_TEST = """
from datetime import timedelta
from django.test import TestCase
from django.utils import timezone
from town import tasks
from zzol_relay.django import now, publish

class Alone(TestCase):
    databases = {"default", "billing"}

    def test(self):
"""


def run_alone(run, folder, body):
    (folder / "alone.py").write_text(ONE_TEST + body)
    code, output = run("django", "test", "--no-input", "alone", DATABASE_URL="sqlite:///default.sqlite3")
    assert (code, "Ran 1 test" in output) == (0, True), output


def test_run_after_may_come_from_either_clock(run, tmp_path):
    body = """
        from zzol_relay.django.testing import pass_time

        now(using="default")
        for clock in (timezone.now, lambda: now(using="default")):
            tasks.note.using(run_after=clock() + timedelta(minutes=5)).enqueue("later")
            assert [pass_time("4m"), pass_time("2m")] == [0, 1]
    """
    run_alone(run, tmp_path, body)


def test_a_direct_event_may_precede_the_import_of_the_helpers(run, tmp_path):
    body = """
        publish("room:A", "said", "early")
        from zzol_relay.django.testing import run_consumers

        assert run_consumers() == 1
    """
    run_alone(run, tmp_path, body)
