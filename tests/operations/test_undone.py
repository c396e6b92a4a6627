"""What operators see of a lossy failover, and of a move to another Redis."""

import uuid
from datetime import UTC

import pytest

from tests.support.backups import back_up
from tests.support.databases import ON_ONE_DATABASE
from tests.support.diagnosis import findings, instance, overview
from tests.support.outbox import KEY, STREAMS, record
from tests.support.undone import FOUND, add_undone
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterError, DeadLetterFilter
from zzol_relay.base.deployment.sql.instances import InstanceStore


def test_undone_events_are_listed_until_they_are_discarded(relay_tables, producer, engine):
    add_undone(engine, 1, 2, 3)
    add_undone(engine, 4, status="REPLACED")
    add_undone(engine, 5, channel="room:B", event_type="left")
    undone = producer.undone_events
    assert [event.id for event in undone.list()] == [1, 2, 3, 5]
    assert undone.list()[0].payload == b'{"payer": "4nn"}'
    assert undone.count(DeadLetterFilter(channel="room:B")) == undone.count(DeadLetterFilter(type="left")) == 1
    assert undone.count(DeadLetterFilter(channel="room", older_than=60)) == 4
    assert undone.count(DeadLetterFilter(newer_than=60)) == 0
    assert producer.status().backlog.undone_events == 4

    assert undone.discard([1, 4, 99], actor="ann") == 1
    (entry,) = producer.dead_letters.audit()
    assert (entry.actor, entry.action, entry.affected) == ("ann", "undone-discard", 1)
    assert entry.detail["event_ids"] == [str(uuid.UUID(int=1))]
    discarded = undone.show(1)
    assert (discarded.status, discarded.found_at) == ("DISCARDED", FOUND)
    assert discarded.updated_at > FOUND, "the cleanup counts from the discard"
    assert [event.id for event in undone.list(after=1, limit=2)] == [2, 3]

    assert undone.discard(DeadLetterFilter()) == 3
    assert producer.status().backlog.undone_events == 0
    with pytest.raises(DeadLetterError, match="no undone event 4"):
        undone.show(4)
    for wanted in (DeadLetterFilter(error="no"), DeadLetterFilter(group=1), DeadLetterFilter(consumer="billing")):
        with pytest.raises(ConfigurationError):
            undone.list(wanted)


@ON_ONE_DATABASE
def test_an_undone_event_is_not_taken_for_a_direct_one(relay_tables, producer, engine, redis_client):
    event_id = uuid.UUID(int=1)
    record(producer, engine)
    producer.run_once()
    entry_id = redis_client.xadd(KEY, {"id": str(event_id), "type": "paid", "subject": "room:A", "data": "{}"})
    add_undone(engine, 1, entry_id=entry_id)
    assert [event.status for event in producer.events.search_direct().events] == ["UNDONE"]
    assert producer.events.history(event_id).entry == "present"
    producer.undone_events.discard([1], actor="ann")
    redis_client.xdel(KEY, entry_id)
    history = producer.events.history(event_id)
    assert (history.record.status, history.record.payload) == ("UNDONE", b'{"payer": "4nn"}')
    assert history.entry == "absent"
    assert {step.text for step in history.steps()} == {
        "Added to its stream",
        "The database lost its commit, so it became undone event 1",
        "Discarded from the undone events by ann",
    }


@ON_ONE_DATABASE
def test_an_event_that_was_recorded_again_names_only_its_lost_commit(relay_tables, producer, engine):
    with producer.begin(engine) as connection:
        event_id = producer.record(connection, "room:A", "paid").event_id
    add_undone(engine, 1, event_id=event_id.bytes)
    add_undone(engine, 2, event_id=event_id.bytes, status="REPLACED")
    history = producer.events.history(event_id)
    assert history.record.status == "PENDING"
    assert [event.id for event in history.undone] == [1]


def test_a_worker_of_another_redis_is_no_sign_of_life(relay_tables, producer):
    beat = InstanceStore(producer._process.database).beat
    for standing in ("next", "retired"):
        beat(standing.encode().ljust(16), standing, "1", "worker", "closed", {"redis_standing": standing})
    assert producer.status().backlog.worker_beat_age is None
    beat(b"e" * 16, "current", "1", "worker", "closed", {})
    assert producer.status().backlog.worker_beat_age is not None


def levels(relay):
    return {finding.name.partition(":")[0]: finding.level for finding in relay.diagnose()}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_what_a_worker_lists_after_a_restore_reaches_the_operator(relay_tables, engine, make_relay):
    relay = make_relay(engine, STREAMS, mode="polling", worker=False, start=False)
    record(relay, engine)
    relay.run_once()
    restore = back_up(engine)
    with relay.begin(engine) as connection:
        event_id = relay.record(connection, "room:A", "paid", {"payer": "4nn"}).event_id
    wait_until(relay.run_once)
    restore()
    wait_until(lambda: relay.run_once() == 0 and relay.undone_events.count())
    (event,) = relay.undone_events.list()
    assert (event.event_id, event.payload) == (event_id, b'{"payer":"4nn"}')
    assert relay.events.history(event_id).record.status == "UNDONE"
    wait_until(lambda: levels(relay).get("undone") == "critical")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_findings_follow_a_real_move(relay_tables, engine, make_relay, own_redis):
    old = make_relay(engine, STREAMS)
    wait_until(lambda: levels(old) == {})
    new = make_relay(engine, STREAMS, redis_url=own_redis.url)
    wait_until(lambda: levels(old) == levels(new) == {"redis-move": "notice"})
    old.stop()
    wait_until(lambda: levels(new) == {})
    straggler = make_relay(engine, STREAMS)
    wait_until(lambda: levels(straggler) == {"redis-retired": "warning"})
    new.stop()
    wait_until(lambda: levels(straggler) == {})


OLD_WORKER = instance("old:1", redis_standing="current", setback_waits="")
OLD_APP = instance("old:2", role="app")
NEXT = instance("new:1", redis_standing="next")
RETIRED = instance("gone:1", redis_standing="retired")
CUT_OFF = instance("gone:1", circuit="open", redis_standing="retired", health={"ready": False, "problems": ["no"]})
UNVERIFIED = overview(backlog={"unverified_age": 400.0})


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"overview": overview(backlog={"undone_events": 3})}, ["critical undone"]),
        ({"instances": (OLD_WORKER,)}, []),
        ({"instances": (instance(setback_waits="it lacks commits"),) * 2}, ["critical setback"]),
        ({"instances": (OLD_WORKER, instance(age=90, setback_waits="it lacks commits"))}, ["notice silent"]),
        ({"instances": (OLD_WORKER, NEXT)}, ["notice redis-move"]),
        ({"instances": (NEXT,)}, ["notice redis-move"]),
        # Nobody polls until the application of the old Redis has stopped.
        ({"instances": (OLD_APP, NEXT), "overview": UNVERIFIED}, ["warning redis-move"]),
        ({"instances": (OLD_WORKER, RETIRED)}, ["warning redis-retired:gone:1"]),
        ({"instances": (OLD_WORKER, CUT_OFF)}, ["warning redis-retired:gone:1"]),
        ({"instances": (RETIRED,), "overview": UNVERIFIED}, ["critical no-worker", "warning redis-retired:gone:1"]),
    ],
)
def test_lossy_failovers_and_redis_moves_produce_findings(changes, expected):
    assert [f"{each.level} {each.name}" for each in findings(**changes)] == expected


@pytest.mark.parametrize(("seconds", "expected"), [(50, "warning redis-retired:gone:1"), (70, "critical redis-split")])
def test_a_redis_that_was_left_and_has_a_worker_again_is_critical_after_a_minute(seconds, expected):
    stray = instance("cron:1", redis_url="redis://db/1")
    left = instance("gone:1", redis_url="redis://db/0", redis_standing="retired")
    (finding,) = findings(instances=(stray, left), at=left.started_at.replace(tzinfo=UTC).timestamp() + seconds)
    assert f"{finding.level} {finding.name}" == expected
    if finding.level == "critical":
        assert finding.problem.endswith("redis://db/1 (current): cron:1; redis://db/0: gone:1.")


def test_a_move_names_the_processes_that_have_to_stop():
    (finding,) = findings(instances=(OLD_APP, OLD_WORKER, NEXT))
    assert finding.problem.endswith("old:1 and old:2.")


@pytest.mark.parametrize("standing", ["next", "retired"])
@pytest.mark.parametrize(("minutes", "is_critical"), [(14, False), (16, True)])
def test_processes_that_disagree_for_long_are_critical(standing, minutes, is_critical):
    ours = instance("app:1", redis="a", redis_url="redis://db/0")
    stray = instance("cron:1", role="app", redis="b", redis_url="redis://db/1", redis_standing=standing)
    now = ours.started_at.replace(tzinfo=UTC).timestamp() + minutes * 60
    (finding,) = findings(instances=(ours, stray), at=now)
    assert (finding.level == "critical") == is_critical
    if is_critical:
        assert "redis://db/0 (current): app:1; redis://db/1: cron:1" in finding.problem
