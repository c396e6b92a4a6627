"""What a stopped replay and a skipped, compensated letter store. Release 2.1 fails on an unknown outcome or reason."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, column
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore

pytestmark = [pytest.mark.upgrades]


@ON_ONE_DATABASE
def test_the_job_items(relay_tables, producer, engine):
    add_consumer_dead_letter(engine, 1)
    add_consumer_dead_letter(engine, 2, status="COMPENSATED")
    producer.consumer_dead_letters.replay([1, 2])
    database = process_of(producer).database
    PendingReplayStore(database, producer.settings).stop([1], "ann")
    items = "SELECT CONCAT_WS('|', outcome, reason, other_actor) FROM zzol_relay_job_item ORDER BY position"
    assert column(engine, items) == ["declined||a stop by ann", "skipped|finished|"]
    assert column(engine, "SELECT waits_for FROM zzol_relay_job_item ORDER BY position") == ["letter 1 1", None]
    stop, replay = producer.dead_letters.audit()
    assert (stop.action, stop.detail["ids"]) == ("consumer-stop", [1])
    assert JobResults(database).totals(JobStore(database).get(replay.detail["job"])) == {"stopped": 1, "skipped": 1}


@pytest.mark.parametrize(("more", "kind"), [({}, ""), ({"kind": "task", "refunds_calls": True}, "task")])
def test_a_declared_consumer(more, kind):
    stored = {"declared": {"consumers": {"pay": {"stream": "payouts", "on_dead_letter": "skip", **more}}}}
    consumer = Heartbeat.read(stored).declared.consumers["pay"]
    assert (consumer.stream, consumer.kind, consumer.refunds_calls) == ("payouts", kind, bool(more))
