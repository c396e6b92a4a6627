"""The log warns of code that runs in a process where it does harm."""

import sys
import types

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.requirements import require_module
from zzol_relay.embedded.process import free_port

IN_MASTER = "started in uWSGI's master"
OUTSIDE_TESTS = "used outside a test"

UWSGI = "import pyuwsgi; pyuwsgi.run()"
APPLICATION = """
import logging, os
from zzol_relay import Relay

logging.basicConfig(filename=os.environ["LOG"], level="INFO")
with Relay(os.environ["DATABASE"], [], worker=False):
    pass
os._exit(0)
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "warns"), [("--master", True), ("--processes 2", True), ("", False), ("--lazy-apps", False)]
)
def test_a_start_before_uwsgi_forks(options, warns, run_child, sqlite_engine, redis_server, tmp_path):
    require_module("pyuwsgi")
    application = tmp_path / "application.py"
    application.write_text(APPLICATION)
    log = tmp_path / "log"
    arguments = ["--http-socket", "127.0.0.1:0", "--wsgi-file", str(application), *options.split()]
    run_child(UWSGI, *arguments, DATABASE=str(sqlite_engine.url), ZZOL_REDIS_URL=redis_server.url, LOG=str(log)).output(
        60
    )
    assert "relay started" in log.read_text()
    assert (IN_MASTER in log.read_text()) == warns


RECORD_WITHOUT_REDIS = """
import os, threading
from sqlalchemy import create_engine
from zzol_relay import BrokerUnavailableError, Relay, Stream

started = []
threading.Thread.start = lambda thread: started.append(thread.name)
engine = create_engine(os.environ["DATABASE"])
relay = Relay(engine, [Stream(name="room")])
with relay.begin(engine) as connection:
    relay.record(connection, "room:A", "recorded")
try:
    relay.publish_sync("room:A", "direct")
except BrokerUnavailableError:
    print("started:", started, flush=True)
os._exit(0)
"""


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_uwsgis_master_starts_no_thread_while_redis_is_down(run_child, database_url, tmp_path):
    require_module("pyuwsgi")
    application = tmp_path / "application.py"
    application.write_text(RECORD_WITHOUT_REDIS)
    arguments = ["--http-socket", "127.0.0.1:0", "--wsgi-file", str(application), "--master", "--need-app"]
    child = run_child(UWSGI, *arguments, DATABASE=database_url, ZZOL_REDIS_URL=f"redis://127.0.0.1:{free_port()}")
    child.output(60)
    # uWSGI redirects sys.stdout.
    assert "started: []" in child.errors


SPOOLER = types.SimpleNamespace(worker_id=lambda: 0, mule_id=lambda: 0, masterpid=lambda: 1, numproc=4)


@pytest.mark.parametrize("module", [SPOOLER, types.ModuleType("uwsgi")], ids=["spooler", "the user's own uwsgi.py"])
def test_other_processes_with_a_module_uwsgi_start_quietly(module, make_relay, sqlite_engine, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "uwsgi", module)
    make_relay(sqlite_engine, worker=False)
    assert IN_MASTER not in caplog.text


PUBLISH_UNCOMMITTED = """
import logging, sys, unittest
from zzol_relay import Relay
from zzol_relay.testing import publish_uncommitted_for_tests

logging.basicConfig(stream=sys.stdout)
relay = Relay(sys.argv[1], [])

def use(where):
    print(where)
    with publish_uncommitted_for_tests(relay):
        pass

sys.modules["pytest"] = sys
use("with pytest")
del sys.modules["pytest"]

class Test(unittest.IsolatedAsyncioTestCase):
    pass

use("with unittest")
del Test
import gc; gc.collect()
use("in a program")
use("again")
"""


@pytest.mark.extended
def test_publishing_uncommitted_events_outside_tests(run_child, sqlite_url):
    lines = run_child(PUBLISH_UNCOMMITTED, sqlite_url).output(60)
    said = ["WARNING" if OUTSIDE_TESTS in line else line for line in lines]
    assert said == ["with pytest", "with unittest", "in a program", "WARNING", "again"]
