"""``status``, ``check`` and the dashboard say that no process runs a consumer, and say it only then."""

import time

import pytest
from prometheus_client import CollectorRegistry

from tests.support.cli import run_cli
from tests.support.consumers import KEY, ORDERS, add_entry, group_is_done, wait_until_reading
from tests.support.databases import ON_ONE_DATABASE
from tests.support.redis_kinds import ON_EACH
from tests.support.waiting import wait_until
from zzol_relay import Relay, Stream, migrate
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.requirements.privileges import NEEDS
from zzol_relay.metrics import Metrics
from zzol_relay.operations.sampler import Sampler

pytestmark = [pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def worker(engine, make_relay):
    """It knows the stream, and runs no consumer."""
    relay = make_relay(engine, [ORDERS])
    relay.beat()
    return relay


@pytest.fixture
def stopped(worker, start_consumer, redis_client):
    """The consumer ``billing`` has run, and its only process has stopped."""
    relay = start_consumer(lambda session, event: None)
    wait_until_reading(redis_client)
    relay.stop()


def add_old_entry(client, group="billing"):
    """Begin the shard anew, with an entry that has waited for ten minutes, and a group that has never read."""
    client.delete(KEY)
    client.xadd(KEY, {"data": "1"}, id=f"{round((time.time() - 600) * 1000)}-0")
    client.xgroup_create(KEY, group, "0")


def levels(relay):
    return {each.name: each.level for each in relay.diagnose() if each.name.endswith((":billing", ":search"))}


@pytest.mark.release
def test_status_check_and_the_dashboard_say_it_until_the_consumer_runs(
    stopped, worker, start_consumer, redis_client, redis_server, database_url, admin
):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    migrate(database_url)
    add_old_entry(redis_client)
    problem = "No process is running consumer billing"
    status = run_cli("status", "--health", **env)
    assert status.code == 1
    assert any(row[0] == "critical" and problem in row[1] for row in status.rows), status.out
    assert f"XGROUP DESTROY KEY billing' in Redis for each of these keys: {KEY}." in status.out
    line = run_cli("check", "--json", **env).line("waiting events")
    assert line["verdict"] == "warn"
    assert problem in line["found"]
    assert problem in admin.get("/").text

    start_consumer(lambda session, event: None)
    wait_until(lambda: group_is_done(redis_client))
    assert levels(worker) == {}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_check_says_it_at_once_but_does_not_warn_of_a_restart(
    stopped, redis_client, redis_server, database_url, monkeypatch
):
    monkeypatch.setattr("zzol_relay.operations.diagnosis.absent_consumers.LATE_WARNING_SECONDS", 3600.0)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    migrate(database_url)
    assert run_cli("check", "--json", **env).line("waiting events")["found"] == "nothing is holding up events"
    add_old_entry(redis_client)
    line = run_cli("check", "--json", **env).line("waiting events")
    assert line["verdict"] == "ok"
    assert "no process is running consumer billing" in line["found"]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_check_names_a_paused_consumer_although_the_outbox_is_empty(worker, redis_server, database_url):
    migrate(database_url)
    worker.pauses.pause("consumer", "billing", reason="a repair", force=True)
    answer = run_cli("check", "--json", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
    assert "billing is paused" in answer.line("waiting events")["found"]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_time_counts_only_while_events_wait(stopped, worker, redis_client):
    sampler = Sampler(worker._process.operator)
    assert sampler.sample().unattended == {}
    began = time.monotonic()
    add_entry(redis_client, "A", 1)
    wait_until(lambda: sampler.sample().unattended)
    assert sampler.sample().unattended["billing"] <= time.monotonic() - began + 0.01


@pytest.mark.extended
@ON_ONE_DATABASE
@ON_EACH
def test_a_restart_with_an_old_backlog_is_not_reported(stopped, worker, redis_client):
    add_old_entry(redis_client)
    # The last thing that the old process did.
    began = time.monotonic()
    redis_client.xreadgroup("billing", "old:0", {KEY: ">"})
    sample = Sampler(worker._process.operator).sample()
    assert sample.redis.streams[0].groups[0].behind > 599
    assert sample.unattended.get("billing", 0.0) <= time.monotonic() - began + 0.01


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("sign", ["heartbeat", "lease", "pause", "deleted group"])
def test_what_ends_the_finding(sign, stopped, worker, redis_client, database):
    add_old_entry(redis_client)
    assert levels(worker)["no-consumer:billing"] == "critical"
    if sign == "heartbeat":
        InstanceStore(database).beat(
            b"o" * 16, "other", "2.0.0", "app", "closed", {"declared": {"consumers": {"billing": {}}}}
        )
    elif sign == "lease":
        redis_client.set(f"{KEY}:group:billing:turn", "a process whose heartbeats do not arrive")
    elif sign == "pause":
        worker.pauses.pause("consumer", "billing", reason="it moves to another machine", force=True)
    else:
        redis_client.xgroup_destroy(KEY, "billing")
    assert "no-consumer:billing" not in levels(worker)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("role", ["worker", "operator"])
def test_detecting_a_stopped_consumer_needs_no_more_privileges_in_redis(
    role, stopped, engine, make_relay, redis_client, redis_server
):
    allowed = [f"+{command}" for command in NEEDS[role].commands]
    redis_client.acl_setuser("relay", enabled=True, passwords=["+pw"], keys=["zzol:*"], commands=allowed)
    relay = make_relay(engine, [], start=False, redis_url=redis_server.url.replace("redis://", "redis://relay:pw@"))
    add_old_entry(redis_client)
    assert levels(relay)["no-consumer:billing"] == "critical"
    redis_client.xreadgroup("billing", "old:0", {KEY: ">"})
    assert levels(relay).get("no-consumer:billing") != "critical"


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_group_of_another_program_is_no_stopped_consumer(stopped, worker, redis_client):
    """It sends no heartbeats, and may read only once an hour."""
    add_old_entry(redis_client, "search")
    assert levels(worker) == {"lag:search": "warning", "group:search": "warning"}


def add_old_entries(client, key=KEY, count=1):
    for number in range(count):
        client.xadd(key, {"data": "1"}, id=f"{round((time.time() - 600) * 1000)}-{number}")


def names(relay):
    return [each.name for each in relay.diagnose()]


@ON_ONE_DATABASE
def test_a_stream_that_nobody_has_ever_read_is_a_finding_and_a_metric(
    worker, start_consumer, redis_client, redis_server, database_url, monkeypatch
):
    def seconds():
        return registry.get_sample_value("zzol_consumer_missing_seconds", {"stream": "orders"})

    monkeypatch.setattr(Relay.gauges, "__defaults__", (30.0,))
    monkeypatch.setattr("zzol_relay.metrics.collector._REDIS_TIMEOUT_SECONDS", 30.0)
    registry = CollectorRegistry()
    Metrics(registry).attach(worker)
    migrate(database_url)
    assert ("unconsumed:orders" in names(worker), seconds()) == (False, None)
    add_old_entries(redis_client)
    assert "unconsumed:orders" in names(worker)
    assert seconds() > 599
    answer = run_cli("check", "--json", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
    assert "no consumer reads it" in answer.line("waiting events")["found"]

    start_consumer(lambda session, event: None)
    wait_until_reading(redis_client)
    assert ("unconsumed:orders" in names(worker), seconds()) == (False, None)


@ON_ONE_DATABASE
@pytest.mark.parametrize("streams", [[], [Stream("orders", shards=ORDERS.shards)]], ids=["removed", "without groups"])
def test_a_stream_that_no_longer_has_groups_needs_no_consumer(streams, worker, engine, make_relay, redis_client):
    add_old_entries(redis_client)
    assert "unconsumed:orders" in names(worker)
    worker.stop()
    successor = make_relay(engine, streams)
    successor.beat()
    assert "unconsumed:orders" not in names(successor)

    # A script or a stored procedure may still write to a stream that no running process declares.
    add_entry(redis_client, "A", 1)
    assert ("unconsumed:orders" in names(successor)) == (not streams)


@ON_ONE_DATABASE
def test_new_events_and_streams_without_groups_need_no_consumer(engine, make_relay, redis_client):
    relay = make_relay(engine, [ORDERS, Stream("live", retention=0)])
    add_old_entries(redis_client, "zzol:{live:0}")
    add_entry(redis_client, "A", 1)
    assert not [name for name in names(relay) if name.startswith("unconsumed")]


@ON_ONE_DATABASE
@pytest.mark.parametrize("has_run", [False, True])
def test_the_first_finding_says_that_an_absent_consumer_fills_redis(
    has_run, engine, make_relay, start_consumer, own_redis, own_client
):
    relay = make_relay(engine, [ORDERS, Stream("live", retention=0)], redis_url=own_redis.url, worker=False)
    relay.beat()
    if has_run:
        consumer = start_consumer(lambda session, event: None, redis_url=own_redis.url)
        wait_until_reading(own_client)
        consumer.stop()
        add_old_entry(own_client)
    else:
        add_old_entries(own_client)
    own_client.setrange("ballast", 20_000_000, "x")
    assert "fills-redis" not in names(relay)
    own_client.config_set("maxmemory", round(own_client.info()["used_memory"] * 1.05))
    first = relay.diagnose()[0]
    assert (first.name, first.level) == ("fills-redis", "critical")
    assert ("consumer billing" if has_run else "Stream orders") in first.problem
    assert "zzol-relay worker MODULE:NAME" in first.advice

    add_old_entries(own_client, "zzol:{live:0}", count=5)
    assert "fills-redis" not in names(relay)
    assert "memory" in names(relay)
