"""Announced declarations keep their stored form, and the previous release runs beside them."""

import pytest
from sqlalchemy import text

from tests.support.consumers import ORDERS, Effects, order, record, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.releases import PREVIOUS, check_out
from tests.support.waiting import wait_until
from zzol_relay import migrate

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

SAMPLE_NAME = "consumer:1c168adb02895bc0440bdf8"
SAMPLE = (
    b'{"name":"billing","stream":"orders","types":["bonus","order.paid"],"leaves_unknown":false,'
    b'"handler":"tests.support.consumers.write"}'
)
ANNOUNCED = "FROM zzol_relay_duty WHERE name LIKE 'consumer:%'"
PROGRAM = """
import os, sys
import zzol_relay
from sqlalchemy import text
from zzol_relay import Relay, Stream

relay = Relay(os.environ["DATABASE"], [Stream("orders", groups=True)], redis_url=os.environ["REDIS"])

@relay.consumer("billing", stream="orders", types=["order.paid"])
def bill(session, event):
    session.execute(text("INSERT INTO effect (channel, number) VALUES ('old', :number)"), {"number": event.data})

with relay:
    print("ready", zzol_relay.__file__, flush=True)
    sys.stdin.readline()
    relay.cleanup()
    relay.diagnose()
print("stopped", flush=True)
"""


def start(make_relay, engine, **settings):
    relay = make_relay(engine, [ORDERS], start=False, **settings)
    relay.consumer("billing", stream="orders", types=["order.paid", "bonus"])(write)
    return relay.start()


def test_a_stored_declaration_keeps_its_date(engine, relay_tables, make_relay):
    """If the same declaration got another row, an upgrade of the library would make an old application the newest."""
    insert = (
        "INSERT INTO zzol_relay_duty (name, progress, last_run_at, lease_until) VALUES (:name, :json, :date, NOW())"
    )
    with engine.begin() as connection:
        connection.execute(text(insert), {"name": SAMPLE_NAME, "json": SAMPLE, "date": "2026-01-01"})
    start(make_relay, engine)
    assert column(engine, f"SELECT YEAR(last_run_at) {ANNOUNCED}") == [2026]


def test_a_declaration_with_rare_heartbeats_is_leased_until_the_next_one(engine, relay_tables, make_relay):
    start(make_relay, engine, heartbeat_interval=3600)
    (seconds,) = column(engine, f"SELECT TIMESTAMPDIFF(SECOND, last_run_at, lease_until) {ANNOUNCED}")
    assert 3595 <= seconds < 3660
    assert column(engine, f"SELECT progress {ANNOUNCED}") == [SAMPLE]


@pytest.mark.release
def test_the_previous_release_runs_beside_them(
    engine, database_url, redis_server, redis_client, make_relay, run_child, tmp_path
):
    check_out(PREVIOUS, tmp_path)
    (tmp_path / "old.py").write_text(PROGRAM)
    migrate(engine)
    effects = Effects(engine)
    start(make_relay, engine).stop()
    old = run_child(tmp_path / "old.py", DATABASE=database_url, REDIS=redis_server.url, PYTHONPATH=str(tmp_path))
    assert str(tmp_path) in old.wait_for_line("ready", 120)
    wait_until(lambda: redis_client.zcard("zzol:{orders:0}:group:billing:members"))
    wait_until_reading(redis_client)
    new = start(make_relay, engine)
    record(new, engine, [order("A", 1)])
    effects.wait_for(1)
    old.send("stop")
    old.wait_for_line("stopped", 60)
    record(new, engine, [order("A", 2, "bonus")])
    wait_until(lambda: effects.all() == [("old", 1), ("A", 2)])
    assert column(engine, f"SELECT progress {ANNOUNCED}") == [SAMPLE]
