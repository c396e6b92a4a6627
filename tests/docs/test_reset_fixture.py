"""With the fixtures of the guides, a test sees nothing that an earlier one has left in the application's relay."""

import os
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.docs

CARDS = (ROOT / "docs/examples/cards/conftest.py").read_text()
DB = """
import os

from sqlalchemy import create_engine

from zzol_relay import Relay, Stream

engine = create_engine(os.environ["ZZOL_DATABASE_URL"].replace("+asyncmy", "+pymysql"))
relay = Relay(engine, [Stream(name="table", groups=True)])
relay.recurring("table:day", "reset", cron="@daily")
"""
TESTS = """
import asyncio
from types import SimpleNamespace

import pytest
from db import engine, relay

from zzol_relay import ConfigurationError, Relay
from zzol_relay.testing import pass_time, stream_entries

fired = []
relay.consumer("timers", stream="table")(lambda session, event: fired.append((event.key, event.sequence)))


@pytest.mark.parametrize("name", ["first", "second"])
def test_each_sees_only_its_own_timer_and_the_same_daily_event(name):
    fired.clear()
    with relay.begin(engine) as connection:
        relay.record(connection, f"table:{name}", "time_up", at="10m")
        relay.record(connection, "table:left", "time_up", at="20h")
    asyncio.run(pass_time(relay, "12h"))
    assert fired == [(name, 1), ("day", 1)]
    assert len(stream_entries(relay, "table")) == 2


@pytest.fixture
def zzol_database():
    return SimpleNamespace(url="mysql://127.0.0.1:1/tests")


@pytest.fixture
def zzol_redis():
    return SimpleNamespace(url="redis://127.0.0.1:1")


def test_other_servers_and_a_running_relay_are_refused(zzol_reset, tmp_path):
    with relay.begin(engine) as connection:
        event = relay.record(connection, "table:kept", "t")
    others = {
        "database": Relay(f"sqlite:///{tmp_path}/game.db"),
        "Redis": Relay(engine, redis_url=f"unix://{tmp_path}/none.sock"),
    }
    for what, other in others.items():
        with pytest.raises(ConfigurationError, match=f"relay's {what} doesn't belong"):
            zzol_reset(other)
    with relay, pytest.raises(ConfigurationError, match="isn't running"):
        zzol_reset(relay)
    assert relay.events.find(event.event_id)
"""


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_timer_of_an_earlier_test_does_not_fire(tmp_path):
    (tmp_path / "conftest.py").write_text(CARDS)
    (tmp_path / "db.py").write_text(DB)
    (tmp_path / "test_timers.py").write_text(TESTS)
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZZOL_")}
    command = [sys.executable, "-m", "pytest", "-p", "no:django"]

    run = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    assert "3 passed" in run.stdout, run.stdout
