"""With the fixtures of the guides, ``pass_time`` fires no timer that an earlier test has left."""

import os
import subprocess
import sys

import pytest

from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = pytest.mark.docs

CARDS = (ROOT / "docs/examples/cards/conftest.py").read_text()
TWO_TESTS = """
import asyncio
import os
from datetime import timedelta

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from zzol_relay import Relay, Stream
from zzol_relay.testing import pass_time

engine = create_engine(os.environ["ZZOL_DATABASE_URL"].replace("+asyncmy", "+pymysql"))
relay = Relay(engine, [Stream(name="table", groups=True)])
fired = []
relay.consumer("timers", stream="table")(lambda session, event: fired.append(event.key))


def start_timer(key):
    with Session(engine) as session, session.begin():
        relay.record(session, f"table:{key}", "time_up", at=timedelta(minutes=10))


def test_one_leaves_its_timer():
    start_timer("old")


def test_the_next_fires_only_its_own():
    start_timer("new")
    asyncio.run(pass_time(relay, 601))
    assert fired == ["new"]
"""


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_timer_of_an_earlier_test_does_not_fire(tmp_path):
    (tmp_path / "conftest.py").write_text(CARDS)
    (tmp_path / "test_timers.py").write_text(TWO_TESTS)
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZZOL_")}
    command = [sys.executable, "-m", "pytest", "-p", "no:django"]

    run = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    assert "2 passed" in run.stdout, run.stdout


def test_both_guides_have_the_same_fixture():
    (fixture,) = [part for part in CARDS.split("\n\n\n") if "def no_old_timers" in part]
    assert fixture in Page("tutorials/game-tests.md").programs["conftest.py"]
