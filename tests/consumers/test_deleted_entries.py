"""Entries that someone deletes from Redis before a consumer has handled them are logged and reported."""

import pytest

from tests.support.cli import run_cli
from tests.support.consumers import KEY, entry_ids, group_is_done, order, pending, record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import RetryLater
from zzol_relay.testing.publishing import count_unpublished

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects")]

DELETED = f"{KEY}:group:billing:deleted"


def postpone(session, event):
    raise RetryLater("the service is down", after=0.1)


def findings(relay):
    return [finding for finding in relay.diagnose() if finding.name == "deleted:billing"]


def logged(caplog):
    return [each for each in caplog.records if "deleted from Redis" in each.getMessage()]


def record_three(relay, engine, redis_client):
    record(relay, engine, [order("A", number) for number in (1, 2, 3)])
    wait_until(lambda: redis_client.xlen(KEY) == 3 and not count_unpublished(relay))


@pytest.fixture
def start_waiting(engine, start_consumer, redis_client):
    """Starts a consumer that has read three recorded events, and can't handle them yet."""

    def start(**settings):
        relay = start_consumer(postpone, **settings)
        record_three(relay, engine, redis_client)
        wait_until(lambda: len(pending(redis_client)) == 3)
        return relay

    return start


@pytest.mark.parametrize("command", ["XTRIM", "XDEL"])
def test_the_reported_command_gets_them_handled(
    command, engine, start_waiting, start_consumer, redis_client, redis_server, database_url, effects, caplog
):
    old = start_waiting()
    arguments = ["MAXLEN", 0] if command == "XTRIM" else entry_ids(redis_client)
    redis_client.execute_command(command, KEY, *arguments)
    old.stop()
    new = start_consumer()
    record(new, engine, [order("A", 4)])
    effects.wait_for(1)

    (finding,) = findings(new)
    assert "3 events" in finding.problem
    assert sum(each.entries for each in logged(caplog)) == 3
    assert logged(caplog)[0].command == finding.command
    assert 0 < redis_client.ttl(DELETED) <= 24 * 3600

    words = finding.command.split()[1:]
    run_cli(*words, "--yes", ZZOL_DATABASE_URL=str(database_url), ZZOL_REDIS_URL=redis_server.url)
    effects.wait_for(4)
    assert effects.of("A") == [4, 1, 2, 3]


def test_they_are_reported_while_the_process_still_has_them_in_memory(start_waiting, redis_client):
    """The periodic takeover removes them from the pending list, so a successor would find no trace of them."""
    relay = start_waiting(consumer_idle=0.2)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    wait_until(lambda: findings(relay))
    assert "3 events" in findings(relay)[0].problem


def test_the_report_is_withdrawn_if_they_are_handled_from_memory(engine, start_consumer, redis_client, effects):
    is_down = True
    relay = start_consumer(lambda *given: (postpone if is_down else write)(*given), consumer_idle=0.2)
    record_three(relay, engine, redis_client)
    wait_until(lambda: len(pending(redis_client)) == 3)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    wait_until(lambda: findings(relay))
    is_down = False
    effects.wait_for(3)
    wait_until(lambda: not findings(relay))


@pytest.mark.parametrize("is_acknowledged", [True, False])
def test_handled_entries_cause_no_alarm(is_acknowledged, engine, start_consumer, redis_client, effects, caplog):
    old = start_consumer()
    record_three(old, engine, redis_client)
    old.publish_sync(order("B", 0))
    effects.wait_for(4)
    old.stop()
    if not is_acknowledged:
        # This is what a process leaves behind if it is killed between its commit and the acknowledgment.
        redis_client.xclaim(KEY, "billing", "killed", 0, entry_ids(redis_client), force=True)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    new = start_consumer()
    record(new, engine, [order("A", 4)])
    effects.wait_for(5)
    wait_until(lambda: group_is_done(redis_client))
    assert not findings(new)
    assert not logged(caplog)


@pytest.mark.extended
def test_a_record_that_cannot_be_stored_stops_nothing(
    engine, start_waiting, start_consumer, redis_client, effects, caplog
):
    redis_client.set(DELETED, "of another program")
    start_waiting().stop()
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    new = start_consumer()
    record(new, engine, [order("B", 4)])
    effects.wait_for(1)
    assert logged(caplog)
    assert not [each for each in new.diagnose() if each.name.startswith(("redis", "deleted"))]
