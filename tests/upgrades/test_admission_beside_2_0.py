"""The processes of release 2.0 keep another deployment out, and never their own."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import record
from tests.support.releases import check_out
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError

pytestmark = [pytest.mark.upgrades, pytest.mark.release, ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

PROGRAM = """
import os, sys
import zzol_relay
from zzol_relay import Relay, Stream

with Relay(os.environ["DATABASE"], [Stream("room")], redis_url=os.environ["REDIS"], heartbeat_interval=0.5):
    print("ready", zzol_relay.__file__, flush=True)
    sys.stdin.readline()
"""


def test_an_upgrade_goes_on_and_staging_is_refused(
    engine, database_url, sqlite_engine, make_relay, redis_server, redis_client, run_child, tmp_path
):
    check_out("27e69f4", tmp_path)
    (tmp_path / "old.py").write_text(PROGRAM)
    old = run_child(tmp_path / "old.py", DATABASE=database_url, REDIS=redis_server.url, PYTHONPATH=str(tmp_path))
    assert str(tmp_path) in old.wait_for_line("ready", 120)
    wait_until(lambda: redis_client.exists("zzol:deployments"))

    with pytest.raises(ConfigurationError, match=engine.url.database):
        make_relay(sqlite_engine)

    new = make_relay(engine)
    new.publish_sync("room:A", "tap")
    record(new, engine)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})
