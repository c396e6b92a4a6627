"""Redis returns as an older copy. The repeated scan reads few entries, and lists them only if commits were lost."""

import uuid
from contextlib import closing

import msgspec
import pytest

from tests.support.backups import back_up, undone
from tests.support.consumers import KEY, ORDERS
from tests.support.outbox import execute, let_time_pass
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import Event
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.sql.store import TimelineStore
from zzol_relay.recovery.failover.sql.undone import UndoneStore

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("relay_tables")]


class Deployment:
    """A deployment whose worker runs only when the test asks."""

    def __init__(self, engine, database, database_server, redis, make_relay):
        self._engine = engine
        self._database = database
        self._database_server = database_server
        self._redis = redis
        self._make_relay = make_relay
        self.store = TimelineStore(database)
        self.run_worker()

    def relay(self, **options):
        return self._make_relay(self._engine, [ORDERS], redis_url=self._redis.url, worker=False, **options)

    def run_worker(self, times=1):
        for _ in range(times):
            worker = self.relay(mode="polling", start=False, poller_lease=0.001)
            worker.run_once()
            worker.stop()

    def send(self, channel, numbers):
        application = self.relay()
        with application.begin(self._engine) as connection:
            for number in numbers:
                application.record(connection, Event(channel, "t", number))
        wait_until(lambda: statuses(self._engine).keys() == {"PUBLISHED"})
        application.stop()

    def crash_redis(self):
        self._redis.kill()
        self._redis.start()

    def restart_database(self):
        self._database_server.kill()
        self._database_server.start()
        self._engine.dispose()
        self._database.dispose()

    def report_restore(self, *, minutes=1):
        """Date the report ahead. It counts only if it follows the copy of Redis by more than a worker's round takes."""
        self.store.report_restore("operator")
        execute(self._engine, "UPDATE zzol_relay_audit SET at = at + INTERVAL :minutes MINUTE", minutes=minutes)

    def store_as_1_8_0(self, *, merged):
        """Keep only the fields of that release. If ``merged``, a single range covers all scans so far."""
        state = self.store.read()
        stored = msgspec.to_builtins(state.timeline.value)
        stored.pop("unconfirmed", None)
        if merged:
            stored["scans"] = [(index, index + 1) for index in range(7)] + [(8, stored["checked_to"])]
        assert self.store.save_timeline(state, stored)

    def undone(self):
        return [data for _, _, data in undone(self._engine)]


@pytest.fixture
def deployment(engine, database, database_server, own_redis, make_relay):
    return Deployment(engine, database, database_server, own_redis, make_relay)


@pytest.fixture
def compared(monkeypatch):
    """The entries that scans have compared with the outbox."""
    entries = []
    classify = UndoneStore.classify

    def counting(store, page, *arguments):
        entries.extend(page)
        return classify(store, page, *arguments)

    monkeypatch.setattr(UndoneStore, "classify", counting)
    return entries


@pytest.mark.parametrize("case", ["by hand", "cleanup", "empty Redis", "1.8.0"])
def test_a_consumer_handles_the_events_whose_rows_were_deleted(case, deployment, engine, own_client):
    deployment.send("orders", range(10))
    deployment.send("orders:A", range(10, 20))
    own_client.save()
    if case == "cleanup":
        deployment.run_worker()
        let_time_pass(engine, own_client, 3 * 3600)
        deployment.relay(start=False, retention=2 * 3600).cleanup()
    else:
        if case == "empty Redis":
            own_client.flushall()
        deployment.run_worker()
        execute(engine, "DELETE FROM zzol_outbox_event")
    assert not statuses(engine)
    if case == "1.8.0":
        deployment.store_as_1_8_0(merged=True)
    deployment.restart_database()
    deployment.crash_redis()
    deployment.run_worker()
    assert deployment.undone() == []

    handled = set()
    consumer = deployment.relay(start=False)
    consumer.consumer("billing", stream="orders")(lambda session, event: handled.add(event.data))
    consumer.start()
    wait_until(lambda: handled == set(range(20)))
    consumer.stop()


@pytest.mark.parametrize("case", ["worker restarts", "database restart", "1.8.0"])
def test_a_repair_does_not_wait_for_a_scan_of_old_entries(case, deployment, own_client, compared):
    deployment.send("orders:A", range(200))
    deployment.run_worker()
    own_client.save()
    deployment.send("orders:A", ["lost"])
    deployment.run_worker()
    if case == "worker restarts":
        deployment.run_worker(times=9)
    # Which ranges the restarts merge depends on their timing, so store the worst outcome.
    deployment.store_as_1_8_0(merged=True)
    if case == "database restart":
        deployment.restart_database()
    if case != "1.8.0":
        deployment.run_worker()
    deployment.crash_redis()
    compared.clear()
    deployment.run_worker()
    assert own_client.xlen(KEY) == 201
    assert len(compared) <= 20


@pytest.mark.parametrize("has_worker", [True, False])
def test_the_counter_of_the_copy_shows_lost_commits_after_many_restarts(has_worker, deployment, engine, own_client):
    deployment.send("orders", ["deleted"])
    deployment.run_worker()
    execute(engine, "DELETE FROM zzol_outbox_event")
    restore = back_up(engine)
    deployment.send("orders", ["undone"])
    if has_worker:
        deployment.run_worker()
    own_client.save()
    restore()
    own_client.flushall()
    deployment.run_worker(times=10)
    deployment.crash_redis()
    deployment.run_worker()
    assert deployment.undone() == ["undone"]


@pytest.mark.parametrize(
    ("channel", "merged", "is_reported"), [("orders:A", True, False), ("orders", False, False), ("orders", True, True)]
)
def test_commits_that_were_lost_under_1_8_0_are_listed(channel, merged, is_reported, deployment, engine, own_client):
    deployment.send(channel, ["kept"])
    deployment.run_worker()
    restore = back_up(engine)
    deployment.send(channel, range(30))
    deployment.run_worker()
    own_client.save()
    restore()
    own_client.flushall()
    if is_reported:
        deployment.report_restore()
    deployment.run_worker(times=4)
    deployment.store_as_1_8_0(merged=merged)
    deployment.crash_redis()
    deployment.run_worker()
    assert deployment.undone() == list(range(30))


@pytest.mark.parametrize("is_reported_after_copy", [True, False])
def test_a_restore_that_was_reported_after_the_copy_is_evidence(is_reported_after_copy, deployment, engine, own_client):
    if not is_reported_after_copy:
        deployment.report_restore(minutes=-1)
    deployment.send("orders", ["missing"])
    own_client.save()
    execute(engine, "DELETE FROM zzol_outbox_event")
    own_client.flushall()
    if is_reported_after_copy:
        deployment.report_restore()
    deployment.run_worker()
    deployment.crash_redis()
    deployment.run_worker()
    assert deployment.undone() == (["missing"] if is_reported_after_copy else [])


@pytest.mark.parametrize(("count", "per_millisecond"), [(0, 1), (3, 1), (500, 1), (500, 250)])
def test_a_worker_reads_the_newest_entries_without_xrevrange(count, per_millisecond, own_redis, own_client):
    key = "zzol:{room:0}"
    ids = [f"{1000 + number // per_millisecond}-{number}" for number in range(count)]
    fields = {"specversion": "1.0", "type": "t", "source": "test", "time": "2026-01-01T00:00:00+00:00", "data": "1"}
    for entry_id in [*ids, "9001-0"]:
        own_client.xadd(key, fields | {"id": str(uuid.uuid4()), "zzolorigin": "a"}, id=entry_id)
    own_client.execute_command("ACL", "SETUSER", "default", "-xrevrange")
    with closing(Servers(own_redis.url, timeout=30)) as servers:
        page = SetbackShards(servers, 60).last_page(key, ["a"], 0, 9000)
    assert [each.event.entry_id for each in page] == ids[-max(100, per_millisecond) :]
