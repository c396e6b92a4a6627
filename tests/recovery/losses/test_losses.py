"""With ``restore = "manual"``, a loss is reported until somebody has sent its events again or dismissed it."""

import shlex
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

from tests.support.cli import run_cli
from tests.support.dashboard import READONLY, Visitor
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute, record
from tests.support.restorable_redis import restorable_redis
from tests.support.waiting import wait_until
from zzol_relay import Relay, Stream, migrate
from zzol_relay.embedded import RedisServer
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.recovery.losses.sql.reports import DataLoss

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

STREAMS = [Stream(name="room", shards=2, retention=0)]


@pytest.fixture
def redeploy(engine: Engine, make_relay: Any, own_redis: RedisServer) -> Callable[[], Relay]:
    """``redeploy() -> Relay`` stops the running process and starts a new one."""
    migrate(engine)
    running: list[Relay] = []

    def start() -> Relay:
        while running:
            running.pop().stop()
        running.append(make_relay(engine, STREAMS, redis_url=own_redis.url, restore="manual"))
        return running[0]

    return start


@pytest.fixture
def lossy(redeploy: Callable[[], Relay], engine: Engine, own_redis: RedisServer) -> Relay:
    """A process that has noticed that Redis lost five events."""
    relay = redeploy()
    record(relay, engine, "A", 5)
    wait_until(lambda: relay.status().backlog.by_status["PUBLISHED"] == 5)
    own_redis.kill()
    own_redis.start()
    record(relay, engine, "B")
    wait_until(lambda: relay.republish.loss())
    return relay


@pytest.mark.extended
def test_a_loss_is_reported_until_it_is_republished(lossy, redeploy, database_url, own_redis, visit):
    relay = redeploy()
    # Until its first heartbeat, the status says that no worker runs.
    wait_until(lambda: relay.status().instances)
    visitor = visit(relay)
    visitor.log_in()
    assert "Redis lost events" in visitor.get("/").text
    loss = relay.status().backlog.data_loss
    assert loss is not None
    assert loss.remedy in visitor.get("/").text
    assert loss.remedy in visitor.get("/loss").text

    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": own_redis.url}
    told = run_cli("status", **env)
    assert loss.remedy in told.out
    told = run_cli("status", "--health", "--json", **env)
    assert (told.code, len(told.json["backlog"]["data_loss"]["stream_keys"])) == (1, 1)

    sent = run_cli(*shlex.split(loss.remedy)[1:], "--yes", **env)
    assert "restored\t5" in sent.out
    assert relay.status().backlog.data_loss is None
    assert run_cli("status", "--health", **env).code == 0
    assert run_cli("dismiss-loss", "--yes", **env).code == 1
    wait_until(lambda: "Redis lost events" not in visitor.get("/").text)


@pytest.mark.extended
def test_a_loss_can_be_dismissed(lossy, engine, own_redis, database_url, visit):
    seen = loss_of(lossy)
    admin = visit(lossy)
    reader = Visitor(admin.port)
    reader.log_in(READONLY)
    admin.log_in()
    form = {"found_at": seen.found_at.isoformat()}
    assert "Dismiss" not in reader.get("/loss").text
    assert reader.post("/loss/dismiss", form).status == 403
    assert form["found_at"] in admin.get("/loss").text
    assert admin.post("/loss/dismiss", {"found_at": "soon"}).status == 400
    assert lossy.republish.loss() is not None
    assert admin.post("/loss/dismiss", form).place == "/loss"
    assert lossy.republish.loss() is None
    assert "No data loss needs your attention" in admin.get("/loss").text
    assert "dismiss-loss" in admin.get("/audit").text
    (entry,) = lossy.dead_letters.audit()
    assert (entry.actor, entry.action, entry.affected) == ("ann (dashboard)", "dismiss-loss", 1)

    record(lossy, engine, "A")
    wait_until(lambda: lossy.status().backlog.by_status["PUBLISHED"] == 7)
    own_redis.kill()
    own_redis.start()
    record(lossy, engine, "C")
    wait_until(lambda: lossy.republish.loss())
    assert lossy.republish.dismiss(seen.found_at.replace(tzinfo=UTC)) == 0, "this loss was found later"
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": own_redis.url}
    assert "dismissed, of " in run_cli("dismiss-loss", "--yes", **env).out


@pytest.mark.extended
def test_only_a_republish_of_the_whole_time_ends_a_loss(lossy, engine):
    execute(engine, "UPDATE zzol_relay_shard SET lost_since = lost_since - INTERVAL 1 HOUR")
    now = datetime.now(UTC)
    lossy.republish(now - timedelta(minutes=30))
    lossy.republish(now - timedelta(hours=2), now - timedelta(hours=1))
    lossy.republish(now - timedelta(hours=2), dry_run=True)
    assert len(loss_of(lossy).stream_keys) == 1
    lossy.republish(now - timedelta(hours=2), stream="other")
    assert len(loss_of(lossy).stream_keys) == 1
    lossy.republish(now - timedelta(hours=2), stream="room")
    assert lossy.republish.loss() is None


@pytest.mark.extended
def test_a_loss_does_not_end_while_redis_refuses_one_of_its_events(lossy, own_client):
    refused = lossy.events.of_channel("room:A")[0]
    own_client.lpush(f"{refused.stream_key}:seen:{refused.event_id}", "of the wrong type")
    done = lossy.republish(loss_of(lossy).since.replace(tzinfo=UTC))
    assert (done.restored, done.failed) == (4, 1)
    assert lossy.republish.loss() is not None


@pytest.mark.extended
def test_a_loss_is_reported_even_if_the_process_that_noticed_it_died(redeploy, engine, own_redis):
    """Redis already has a new epoch, so other processes see no change. The database still has the old one."""
    relay = redeploy()
    record(relay, engine, "A", 5)
    wait_until(lambda: relay.status().backlog.by_status["PUBLISHED"] == 5)
    relay.stop()
    own_redis.kill()
    own_redis.start()
    with closing(OutboxPublisher(relay.settings, STREAMS)) as publisher:
        publisher.refresh_epochs()
    assert relay.republish.loss() is None
    relay = redeploy()
    wait_until(lambda: relay.republish.loss())
    assert relay.republish(loss_of(relay).since.replace(tzinfo=UTC)).restored == 5


@pytest.mark.extended
def test_a_loss_starts_at_the_first_missing_entry(engine, make_relay):
    """After a failover to a replica that was a second behind, only the time around that second is searched."""
    with restorable_redis() as older:
        relay: Relay = make_relay(engine, STREAMS, redis_url=older.server.url, restore="manual")
        record(relay, engine, "A", 5)
        wait_until(lambda: relay.status().backlog.by_status["PUBLISHED"] == 5)
        execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 23 HOUR")
        older.save()
        record(relay, engine, "A", 5)
        wait_until(lambda: relay.status().backlog.by_status["PUBLISHED"] == 10)
        older.come_back()
        record(relay, engine, "A")
        wait_until(lambda: relay.republish.loss())
        since = loss_of(relay).since.replace(tzinfo=UTC)
        assert timedelta(minutes=1) <= datetime.now(UTC) - since < timedelta(minutes=10)
        assert relay.republish(since).restored == 5
        assert relay.republish.loss() is None
        relay.stop()


def loss_of(relay: Relay) -> DataLoss:
    loss = relay.republish.loss()
    assert loss is not None
    return loss
