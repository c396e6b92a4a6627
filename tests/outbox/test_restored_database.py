"""A restored database gives durable streams a new epoch, so that no client goes on from a history that is gone."""

import pytest

from tests.support.backups import back_up
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute, record
from tests.support.streams import entries, statuses
from zzol_relay import DeadLetterFilter, Stream
from zzol_relay.database.app.durable_streams import DurableStore

pytestmark = pytest.mark.usefixtures("relay_tables")

STREAMS = [Stream(name="room", durable=True), Stream(name="news")]


@pytest.fixture
def relay(engine, make_relay):
    return make_relay(engine, STREAMS, mode="polling", worker=False, start=False)


@pytest.fixture
def epoch(relay, database):
    """Lets the relay publish and check all that there is, and returns the epoch."""

    def settle():
        for _ in range(3):
            relay.run_once()
        return DurableStore(database).epochs()["room"]

    return settle


def test_redis_proves_each_restore_before_any_new_event(engine, relay, epoch):
    record(relay, engine, count=2)
    seen = [epoch()]
    restore = back_up(engine)
    for _ in range(3):
        record(relay, engine, "B")
    assert epoch() == seen[0]
    for _ in range(2):
        restore()
        assert epoch() not in seen
        seen.append(epoch())
        record(relay, engine, count=2)
        assert epoch() == seen[-1]


def test_a_reused_sequence_proves_that_the_last_moment_was_lost(engine, relay, epoch, redis_client):
    record(relay, engine)
    first = epoch()
    restore = back_up(engine)
    for channel in "AB":
        record(relay, engine, channel)
    assert relay.run_once() == 2
    restore()
    assert epoch() == first, "nothing shows it yet"
    record(relay, engine, count=2)
    second = epoch()
    assert second != first
    record(relay, engine, "B")
    assert epoch() == second, "it is the same restore"
    assert statuses(engine) == {"PUBLISHED": 2, "DEAD_LETTER": 2}
    assert relay.dead_letters.replay(DeadLetterFilter()) == 2
    assert epoch() == second
    assert (statuses(engine), len(entries(redis_client, "room"))) == ({"PUBLISHED": 4}, 6)


@ON_ONE_DATABASE
def test_other_trouble_keeps_the_epoch(engine, relay, epoch, redis_client):
    record(relay, engine, count=3)
    first = epoch()
    redis_client.flushall()
    assert epoch() == first
    execute(engine, "DELETE FROM zzol_outbox_event WHERE sequence = 1")
    record(relay, engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER', last_error = 'ERR no' WHERE sequence = 4")
    redis_client.set("zzol:{news:0}:last:news:A", 9)
    with relay.begin(engine) as connection:
        relay.record(connection, "news:A", "t")
    assert epoch() == first
    assert statuses(engine) == {"PUBLISHED": 2, "DEAD_LETTER": 2}


@ON_ONE_DATABASE
def test_the_runbook_with_an_emptied_redis(engine, relay, epoch, redis_client, database_url):
    record(relay, engine, count=2)
    first = epoch()
    restore = back_up(engine)
    record(relay, engine, count=3)
    epoch()
    restore()
    redis_client.flushall()
    answer = run_cli("database-restored", "--by", "ann", ZZOL_DATABASE_URL=database_url)
    assert (answer.code, answer.out) == (0, "the stream room has a new epoch\n")
    record(relay, engine, count=2)
    assert epoch() != first
    assert [each.sequence for each in entries(redis_client, "room")] == [1, 2, 3, 4]
    assert statuses(engine) == {"PUBLISHED": 4}
    (entry,) = relay.dead_letters.audit()
    assert (entry.actor, entry.action, entry.detail) == ("ann", "database-restored", {"streams": ["room"]})
    assert column(engine, "SELECT durable_epoch FROM zzol_relay_stream WHERE name = 'news'") == [None]
