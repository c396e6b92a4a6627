"""What operators see of a loss that was repaired, and ``republish`` beside the repair."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.cli import run_cli
from tests.support.dashboard import PASSWORD, Visitor, served
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, execute, record
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import Republished, Stream
from zzol_relay.base.redis.keys import shard_of

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def republish(relay, **options):
    return relay.republish(datetime.now(UTC) - timedelta(days=1), **options)


@pytest.fixture
def relay(engine, make_relay):
    """It has published three events, and runs only when it is told to."""
    relay = make_relay(engine, mode="polling", start=False)
    relay.run_once()
    record(relay, engine, "A", 3)
    settle(relay, engine)
    return relay


def settle(relay, engine):
    wait_until(lambda: relay.run_once() is not None and statuses(engine).keys() == {"PUBLISHED"})
    relay.run_once()


@pytest.mark.extended
def test_a_repaired_loss_is_healthy(engine, make_relay, redis_client, database_url, redis_server):
    relay = make_relay(engine, heartbeat_interval=0.5)
    record(relay, engine, "A", 3)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 3} and not relay.status().backlog.unverified_age)
    redis_client.flushall()
    wait_until(lambda: len(entries(redis_client)) == 3)
    wait_until(lambda: [finding.name for finding in relay.diagnose()] == ["repaired"])

    notice = "Redis lost 3 recorded events in stream room."
    answer = run_cli("status", "--health", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
    assert (answer.code, "all is well" in answer.out, notice in answer.out) == (0, True, True), answer
    with served(relay.dashboard(password=PASSWORD)) as port:
        visitor = Visitor(port)
        visitor.log_in()
        page = visitor.get("/").text
    assert ("All is well" in page, notice in page) == (True, True)


def test_shards_that_are_out_of_use_are_not_shown(engine, make_relay):
    relay = make_relay(engine, [Stream(name="room", shards=2)], start=False)
    relay.run_once()
    relay.beat()
    assert len(relay._process.operator.parts.shards()) == 2
    execute(engine, "UPDATE zzol_relay_stream SET shards = 1, resharded = 1")
    assert relay._process.operator.parts.shards() == [KEY]


@pytest.mark.extended
def test_republish_leaves_alone_what_the_repair_has_queued(relay, engine, redis_client):
    redis_client.flushall()
    relay._process.recovery.loss_check.run_once(at_once=True)
    assert republish(relay) == Republished()
    settle(relay, engine)
    assert republish(relay) == Republished(examined=3)
    assert [each.sequence for each in entries(redis_client)] == [1, 2, 3]


@pytest.mark.extended
def test_the_repair_leaves_alone_what_was_republished_and_notices_its_next_loss(relay, engine, redis_client):
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 1 HOUR")
    redis_client.flushall()
    assert republish(relay).restored == 3
    settle(relay, engine)
    assert ([each.sequence for each in entries(redis_client)], relay.republish.loss()) == ([1, 2, 3], None)
    redis_client.flushall()
    settle(relay, engine)
    assert [each.sequence for each in entries(redis_client)] == [1, 2, 3]


@pytest.mark.extended
def test_republish_sends_nothing_into_a_shard_that_its_channel_has_left(engine, make_relay, redis_client):
    relay = make_relay(engine, [Stream(name="room")], mode="polling", start=False)
    for channel in "AD":
        record(relay, engine, channel)
    settle(relay, engine)
    execute(engine, "UPDATE zzol_relay_stream SET shards = 2, resharded = 1")
    redis_client.flushall()
    relay._process.deployment.refresh()
    assert republish(relay) == Republished(examined=2, absent=1, restored=1, unknown=1)
    ((_, fields),) = redis_client.xrange(KEY)
    assert shard_of(fields["subject"], 2) == 0
