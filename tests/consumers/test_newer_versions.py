"""A consumer that skips a newer version of a type that it handles says so, also after its process has gone."""

import re

import pytest

from tests.support.cli import run_cli
from tests.support.consumers import KEY, add_entry, add_numbers, group_is_done, order, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.testing.publishing import count_unpublished

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects")]

OLD = {"types": ["order.paid"], "versions": {"order.paid": 1}}
SKIPPED = f"{KEY}:group:billing:skipped"


def skipped(relay):
    return [finding for finding in relay.diagnose() if finding.name == "skipped:billing"]


def test_each_counts_once_and_other_types_do_not(start_consumer, redis_client, caplog):
    def fail_once(session, event):
        # This rolls back the transaction that has skipped the events before it.
        assert event.deliveries > 1

    add_numbers(redis_client, "A", [1, 2], schemaversion="2")
    add_numbers(redis_client, "A", [3], type="order.strange", schemaversion="2")
    add_numbers(redis_client, "A", [4])
    add_entry(redis_client, "B", b'"hunter2"', schemaversion="2")
    old = start_consumer(fail_once, declare=OLD)
    wait_until(lambda: group_is_done(redis_client))
    old.stop()

    (finding,) = skipped(start_consumer())
    assert finding.level == "warning"
    assert "skipped 3 events" in finding.problem
    assert "order.paid version 2" in finding.problem
    assert 0 < redis_client.ttl(SKIPPED) <= 24 * 3600
    (logged,) = [each for each in caplog.records if "newer version" in each.getMessage()]
    assert (logged.levelname, logged.type, logged.schema_version) == ("WARNING", "order.paid", 2)
    assert "hunter2" not in repr(vars(logged))


@pytest.mark.extended
def test_an_event_that_is_left_is_not_skipped(start_consumer, redis_client):
    add_numbers(redis_client, "A", [1], schemaversion="2")
    add_numbers(redis_client, "B", [1])
    got = []
    relay = start_consumer(lambda session, event: got.append(event), declare=OLD | {"unknown": "leave"})
    wait_until(lambda: got and relay.retries.list())
    assert not skipped(relay)


@pytest.mark.extended
def test_a_count_that_cannot_be_kept_stops_nothing(start_consumer, redis_client):
    redis_client.set(SKIPPED, "of another program")
    add_numbers(redis_client, "A", [1], schemaversion="2")
    relay = start_consumer(declare=OLD)
    wait_until(lambda: group_is_done(redis_client))
    assert not [each for each in relay.diagnose() if each.name.startswith(("redis", "skipped"))]


@pytest.mark.extended
def test_the_advice_gets_them_handled(engine, start_consumer, redis_client, redis_server, database_url):
    got = []

    def handle(session, event):
        got.append((event.data, event.replayed))

    old = start_consumer(handle, declare=OLD)
    record(old, engine, [order("A", 1), order("A", 2, schema_version=2), order("A", 3)])
    wait_until(lambda: len(got) == 2 and group_is_done(redis_client) and not count_unpublished(old))
    old.stop()
    new = start_consumer(handle, declare=OLD | {"versions": {"order.paid": 2}})
    (finding,) = skipped(new)

    # The stream's retention and the dedup window pass.
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    redis_client.delete(*redis_client.keys(f"{KEY}:seen:*"), "none")
    command = re.search("'zzol-relay (.+)'", finding.advice)[1].split()
    done = run_cli(*command, "--yes", ZZOL_DATABASE_URL=str(database_url), ZZOL_REDIS_URL=redis_server.url)
    assert redis_client.xlen(KEY) == 3, done
    wait_until(lambda: group_is_done(redis_client))
    assert got == [(1, False), (3, False), (2, True)]
