"""The alerts about workers, the outbox and Redis."""

import asyncio
import threading
from datetime import timedelta
from unittest import mock

import pytest

from tests.support.losses import wait_until_seen
from tests.support.outbox import KEY, execute, let_time_pass, record
from tests.support.streams import entries, statuses
from tests.support.undone import add_undone
from tests.support.waiting import until, wait_until
from zzol_relay import Stream
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.telemetry import Claimed, DeadLettered, LoopFailed, Recovered, ShardUnusable

pytestmark = [pytest.mark.docs, pytest.mark.release]

CRASHING_WORKER = """
    import os
    from zzol_relay import Relay
    from zzol_relay.telemetry import Claimed

    def crash(event):
        if isinstance(event, Claimed):
            os._exit(1)

    relay = Relay(os.environ["ZZOL_DATABASE_URL"], observers=[crash], claim_lease=0.1)
    relay.beat()
    relay.run_once()
"""


@pytest.fixture
def crash_a_worker(run_child, engine, database_url, redis_server):
    """A worker process claims the waiting events and dies."""

    def crash():
        run_child(CRASHING_WORKER, ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
        wait_until(lambda: "IN_PROGRESS" in statuses(engine), 60)

    return crash


def wait_until_published(engine):
    wait_until(lambda: set(statuses(engine)) == {"PUBLISHED"}, 60)


def refused_event(app, engine, redis_client):
    """Redis refuses an event until it is a dead letter. Returns its id."""
    with app.begin(engine) as connection:
        event_id = app.record(connection, "room:A", "room.created").event_id
        redis_client.lpush(f"{KEY}:seen:{event_id}", "of the wrong type")
    app.facts.wait_for(lambda fact: isinstance(fact, DeadLettered) and fact.event_id == event_id)
    redis_client.delete(f"{KEY}:seen:{event_id}")
    return event_id


def test_NoWorker(start, stop, prometheus, runbook, engine, crash_a_worker):
    app = start(worker=False, mode="polling")
    stop(start("worker", []))
    prometheus.expect("NoWorker", after=3)
    # A worker that dies does not sign off.
    record(app, engine)
    crash_a_worker()
    prometheus.expect(after=1)
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 61 SECOND WHERE role = 'worker'")
    prometheus.expect("NoWorker", after=3)
    assert "No worker is running" in runbook.run()
    wait_until_published(engine)
    wait_until(lambda: 0 <= prometheus.highest("worker_heartbeat_age") < 60)
    prometheus.expect(after=1)


def test_OutboxStuck(start, prometheus, runbook, engine, redis_client):
    app = start(on_dead_letter="block", max_attempts=1)
    dead = refused_event(app, engine, redis_client)
    record(app, engine)
    execute(engine, "UPDATE zzol_outbox_event SET created_at = created_at - INTERVAL 61 SECOND")
    prometheus.expect("OutboxStuck", "DeadLetters", after=3)
    assert "blocked by a dead letter" in runbook.run()
    assert str(dead) in runbook.run()
    app.dead_letters.replay([dead])
    wait_until_published(engine)
    prometheus.expect(after=6)


def test_ScheduledEventsLate(start, prometheus, runbook, engine):
    app = start()
    with app.begin(engine) as connection:
        for hours in (1, 2):
            app.record(connection, "room:A", "round.ended", at=timedelta(hours=hours))
    with app.begin(engine) as forgotten:
        app.record_now(forgotten, "room:A", "tap")
        execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = due_at - INTERVAL 62 MINUTE")
        prometheus.expect("ScheduledEventsLate", after=3)
        assert "Scheduled events are up to" in runbook.run()
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2}, 60)
    prometheus.expect(after=1)


def test_OutboxNotWatched(start, prometheus, runbook, database_server):
    app = start()
    prometheus.hold(1)
    database_server.kill()
    app.facts.wait_for(LoopFailed)
    prometheus.expect("OutboxNotWatched", after=6)
    assert "database" in runbook.run(code=3)
    database_server.start()
    wait_until(lambda: prometheus.highest("outbox_backlog") == 0)
    prometheus.expect(after=1)


def test_DeadLetters(start, prometheus, runbook, engine, redis_client):
    app = start(max_attempts=2)
    refused_event(app, engine, redis_client)
    let_time_pass(engine, redis_client, 31 * 86400)
    first, _ = (refused_event(app, engine, redis_client) for _ in range(2))
    prometheus.hold(1)
    prometheus.miss(2)
    prometheus.expect("DeadLetters")
    assert "WRONGTYPE" in runbook.run(EVENT_ID=first)
    runbook.run(EVENT_ID=first)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2, "DISCARDED": 1})
    prometheus.expect(after=6)


def test_RedisUnavailable(start, prometheus, runbook, engine, redis_server):
    """Workers give up the poller's lease meanwhile. They still count as running."""
    app, _ = start(), start("standby", [])
    redis_server.stop(keep_data=True)
    record(app, engine)
    wait_until(lambda: prometheus.highest("circuit_open{") == 1)
    prometheus.expect("RedisUnavailable", after=20)
    assert "Redis is unavailable" in runbook.run(code=3)
    redis_server.start()
    wait_until_published(engine)
    wait_until(lambda: prometheus.highest("circuit_open{") == 0)
    prometheus.expect(after=1)


async def test_a_repaired_loss_alerts_nobody(start, prometheus, engine, redis_client):
    """Neither do the lost direct events, nor the age of the recorded ones while they wait to be sent again."""
    app = start("app", [Stream(name="room", groups=True)], lambda session, event: None)
    async with app.subscribe("room"):
        record(app, engine, count=3)
        await app.publish("room:A", "tap")
        await until(lambda: prometheus.highest("consumer_entries") == 4 and statuses(engine) == {"PUBLISHED": 3})
        await asyncio.to_thread(wait_until_seen, engine, groups=["ranking"])
        await until(lambda: prometheus.highest("redis_unverified") == 0)
        execute(engine, "UPDATE zzol_outbox_event SET created_at = created_at - INTERVAL 9 MINUTE")
        prometheus.hold(1)
        app.pauses.pause("stream", "room", reason="to look at the waiting events")
        await until(app.paused)
        redis_client.flushall()
        await until(lambda: statuses(engine) == {"PENDING": 3})
        prometheus.hold(5)
        app.pauses.resume("stream", "room")
        await until(lambda: prometheus.highest('consumer_entries_total{consumer="ranking",outcome="duplicates"') == 3)
        assert (prometheus.highest("outbox_restored"), prometheus.highest("redis_repaired_events")) == (3, 3)
        prometheus.hold(10)
        prometheus.expect_silence(10, before=16)


def test_LossCheckBehind(start, prometheus, runbook, engine):
    app = start(worker=False)
    with mock.patch.object(VerificationStore, "read", side_effect=RuntimeError("may not read relay_check")):
        worker = start("worker", [])
        prometheus.hold(1)
        failures = prometheus.highest('loop_failures_total{loop="loss-check"')
        wait_until(lambda: prometheus.highest('loop_failures_total{loop="loss-check"') > max(0, failures))
        prometheus.repeat(8)
        prometheus.expect("LossCheckBehind")
        prometheus.expect(after=4)
        # Nobody scrapes the worker.
        del prometheus.targets["worker"]
        execute(engine, "UPDATE zzol_relay_duty SET holder = NULL WHERE name = 'gauges'")
        record(app, engine)
        wait_until_published(engine)
        execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 61 SECOND")
        prometheus.expect("LossCheckBehind", after=6)
        assert "aren't detected or resent" in runbook.run()
    worker.run_once()
    prometheus.expect(after=1)


def test_UndoneEvents(start, prometheus, runbook, engine):
    start()
    add_undone(engine, 1, status="REPLACED")
    prometheus.expect(after=1)
    add_undone(engine, 2)
    prometheus.hold(30)
    prometheus.miss(2)
    prometheus.expect("UndoneEvents")
    assert '"payload":{"payer":"4nn"}' in runbook.run()
    assert runbook.run() == "discarded 1\n"
    prometheus.expect(after=6)


def test_RedisLostData(start, prometheus, runbook, engine, redis_client):
    app = start(restore="manual")

    def lose_data():
        record(app, engine, count=3)
        wait_until_published(engine)
        wait_until_seen(engine)
        app.facts.wait_for_beats("heartbeat", 2)
        redis_client.flushall()
        record(app, engine, "B")
        wait_until_published(engine)
        wait_until(app.republish.loss)
        app.facts.wait_for_beats("heartbeat", 2)
        prometheus.hold(30)
        prometheus.miss(2)
        prometheus.expect("RedisLostData")

    lose_data()
    assert "republish --since" in runbook.run()
    assert len(entries(redis_client)) == 4
    prometheus.expect(after=6)
    lose_data()
    runbook.run()
    prometheus.expect(after=6)


def test_ShardUnusable(start, prometheus, runbook, engine, redis_client, caplog):
    app = start()
    record(app, engine)
    wait_until_published(engine)
    wait_until_seen(engine)
    prometheus.hold(1)
    redis_client.set(KEY, "of another program")
    record(app, engine)
    app.facts.wait_for(ShardUnusable, count=2)
    prometheus.expect("ShardUnusable", after=1)
    logged = next(each for each in caplog.records if "Redis refuses writes to this shard" in each.getMessage())
    runbook.run(STREAM_KEY=logged.stream_key)
    wait_until_published(engine)
    wait_until(app.republish.loss)
    prometheus.expect("RedisLostData", after=12)


def test_LoopSilent(start, stop, prometheus, runbook, engine):
    """The poller hangs in an observer of the application."""
    app = start(worker=False, mode="polling")
    record(app, engine)
    hangs, released = threading.Event(), threading.Event()

    def hang(fact):
        if isinstance(fact, Claimed):
            hangs.set()
            released.wait(100)

    try:
        hung = start("hung", [], observers=[hang], liveness_grace=0.5, shutdown_timeout=0.1, claim_lease=1.0)
        assert hangs.wait(30)
        start("standby", [])
        wait_until(lambda: any("loop poller has" in finding.problem for finding in app.diagnose()))
        prometheus.expect("LoopSilent", after=2)
        assert "loop poller has made no progress" in runbook.run()
        stop(hung)
        wait_until_published(engine)
        prometheus.expect(after=1)
    finally:
        released.set()


def test_ClaimsExpire(start, stop, prometheus, runbook, engine, crash_a_worker):
    app = start(worker=False, mode="polling")

    def crash_and_replace(name):
        record(app, engine)
        crash_a_worker()
        worker = start(name, [])
        worker.facts.wait_for(Recovered)
        wait_until_published(engine)
        return worker

    worker = crash_and_replace("first")
    prometheus.expect_silence(20)
    for name in ("second", "third"):
        stop(worker)
        worker = crash_and_replace(name)
        prometheus.hold(9)
    prometheus.expect("ClaimsExpire")
    assert "third" in runbook.run()
    prometheus.expect(after=11)


def test_CommitsWait(start, stop, prometheus, runbook, engine, redis_client, redis_proxy, proxied_url):
    app = start(redis_url=proxied_url, poller_delay=5.0)
    redis_client.slowlog_reset()
    redis_client.config_set("slowlog-log-slower-than", 5_000_000)
    prometheus.hold(1)
    redis_proxy.delay(0.06)
    record(app, engine)
    prometheus.expect_silence(15)
    wait_until_published(engine)
    record(app, engine)
    prometheus.repeat(12)
    prometheus.expect("CommitsWait")
    assert runbook.run() == "[]", "the network is slow, and not Redis"
    stop(app)
    # The runbook says 0.05, which a busy test machine can overrun.
    app = start("impatient", redis_url=proxied_url, commit_wait=0.0)
    prometheus.hold(1)
    record(app, engine)
    prometheus.repeat(12)
    prometheus.expect()


def test_PauseForgotten(start, prometheus, runbook):
    app = start()
    app.pauses.pause("stream", "room", reason="a migration", actor="ann")
    wait_until(app.paused)
    prometheus.expect(after=30)
    prometheus.expect("PauseForgotten", after=35)
    assert "paused by ann: a migration" in runbook.run()
    runbook.run(NAME="room")
    wait_until(lambda: not app.paused())
    prometheus.expect(after=1)
