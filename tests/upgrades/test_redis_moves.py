"""Release 1.0.0 never returns to a Redis that it has left. This version does, and publishes what was stuck."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.losses import wait_until_seen
from tests.support.outbox import record
from tests.support.releases import check_out
from tests.support.streams import entries
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.upgrades,
    pytest.mark.release,
    ON_ONE_DATABASE,
    pytest.mark.timeout(240),
    pytest.mark.usefixtures("relay_tables"),
]

WORKER = """
import os, sys
import zzol_relay
from sqlalchemy import create_engine
from zzol_relay import Relay, Stream

engine = create_engine(os.environ["DATABASE_URL"])

def relay(url):
    return Relay(engine, [Stream(name="room")], redis_url=url, heartbeat_interval=0.5, redis_timeout=30)

relay(os.environ["RIGHT"]).start().stop()
relay(os.environ["WRONG"]).start().stop()
with relay(os.environ["RIGHT"]) as stuck:
    with stuck.begin(engine) as connection:
        stuck.record(connection, "room:A", "t")
    stuck.beat()
    print("ready", zzol_relay.__file__, flush=True)
    sys.stdin.readline()
"""


def test_a_deployment_that_the_release_has_left_stuck_heals(
    engine, make_relay, redis_server, redis_client, own_redis, run_child, tmp_path
):
    check_out("5e3f4b7", tmp_path)
    (tmp_path / "worker.py").write_text(WORKER)
    servers = {"RIGHT": redis_server.url, "WRONG": own_redis.url}
    url = engine.url.render_as_string(hide_password=False)
    old = run_child(tmp_path / "worker.py", DATABASE_URL=url, PYTHONPATH=str(tmp_path), **servers)
    assert str(tmp_path) in old.wait_for_line("ready", 120)
    new = make_relay(engine, start=False)
    assert [each.redis_standing for each in new.status().instances] == ["retired"]
    old.send("stop")
    wait_until(lambda: not new.status().instances)

    new.start()
    wait_until_seen(engine)
    record(new, engine)
    wait_until(lambda: [each.sequence for each in entries(redis_client)] == [1, 2], 60)
    wait_until(lambda: [each.redis_standing for each in new.status().instances] == ["current"])
