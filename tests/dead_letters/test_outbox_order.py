"""A replay from the outbox leaves no older dead letter behind that can still be applied in order."""

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute, make_dead, make_due, record
from tests.support.streams import entries
from zzol_relay import DeadLetterFilter
from zzol_relay.base.redis.keys import ShardKeys

pytestmark = pytest.mark.usefixtures("relay_tables")

DEAD = "SELECT sequence FROM zzol_outbox_event WHERE status = 'DEAD_LETTER' ORDER BY sequence"
APPLY_SECOND = (
    "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
    " VALUES ('billing', 'room:A', 2, UTC_TIMESTAMP())"
)


def test_a_later_letter_waits_until_the_older_ones_are_resolved(producer, engine):
    first, second, third = (event.event_id for event in record(producer, engine, count=3))
    make_dead(engine)
    assert producer.dead_letters.replay([first, third]) == 1
    assert column(engine, DEAD) == [2, 3]
    producer.dead_letters.discard([second])
    assert producer.dead_letters.replay([third]) == 1


@pytest.mark.parametrize("between", ["PUBLISHED", "DISCARDED"])
def test_an_event_in_between_that_no_consumer_has_applied_hides_nothing(between, producer, engine):
    *_, third = record(producer, engine, count=3)
    make_dead(engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = :status WHERE sequence = 2", status=between)
    assert producer.dead_letters.replay([third.event_id]) == 0


def test_an_overtaken_letter_holds_back_nothing(producer, engine):
    *_, third = record(producer, engine, count=3)
    make_dead(engine, "sequence != 2")
    execute(engine, APPLY_SECOND)
    assert producer.dead_letters.replay([third.event_id]) == 1


@pytest.mark.parametrize("by_filter", [True, False])
def test_selected_letters_in_later_batches_hold_back_nothing(by_filter, producer, engine, monkeypatch):
    for module in ("failure_list", "outbox_list"):
        monkeypatch.setattr(f"zzol_relay.dead_letters.sql.{module}.BATCH", 2)
    events = record(producer, engine, count=7)
    for sequence in range(1, 8):
        make_dead(engine, f"sequence = {sequence}", ago=sequence)
    which = DeadLetterFilter() if by_filter else [event.event_id for event in reversed(events)]
    assert producer.dead_letters.replay(which) == 7


@pytest.mark.parametrize("is_fixed", [True, False])
def test_later_replays_share_the_fate_of_one_that_is_refused(is_fixed, producer, make_worker, engine, redis_client):
    worker = make_worker(max_attempts=3)
    _, second, *_ = record(producer, engine, count=4)
    record(producer, engine, "B")
    make_dead(engine)
    poison = ShardKeys(KEY).seen(str(second.event_id), 1)
    redis_client.lpush(poison, "of the wrong type")
    assert producer.dead_letters.replay(DeadLetterFilter()) == 5
    worker.run_once()
    assert redis_client.xlen(KEY) == 2
    if is_fixed:
        redis_client.delete(poison)
    for _ in range(4):
        make_due(engine)
        worker.run_once()
    outcomes = column(engine, "SELECT outcome FROM zzol_relay_job_item ORDER BY letter_id")
    if not is_fixed:
        assert column(engine, DEAD) == [2, 3, 4]
        assert outcomes == ["succeeded", "failed", "declined", "declined", "succeeded"]
        assert producer.dead_letters.replay(DeadLetterFilter()) == 3
        assert worker.run_once() == 3
    assert [each.sequence for each in entries(redis_client) if each.subject == "room:A"] == [1, 2, 3, 4]


@pytest.mark.parametrize(("policy", "later"), [("skip", "DEAD_LETTER"), ("block", "PENDING")])
def test_a_later_replay_stays_behind_one_that_crashes_its_poller(policy, later, producer, make_worker, engine):
    worker = make_worker(on_dead_letter=policy)
    record(producer, engine, count=2)
    make_dead(engine)
    producer.dead_letters.replay(DeadLetterFilter())
    execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS', retry_count = 9 WHERE sequence = 1")
    assert worker.run_once() == 0
    worker.recover()
    make_due(engine)
    assert worker.run_once() == 0
    assert column(engine, "SELECT status FROM zzol_outbox_event ORDER BY sequence") == ["DEAD_LETTER", later]


@pytest.mark.parametrize("batch_rows", [pytest.param(1, marks=pytest.mark.extended), 500])
def test_a_replay_waits_for_an_earlier_one_beyond_finished_events(
    batch_rows, producer, make_worker, engine, redis_client
):
    worker = make_worker(batch_rows=batch_rows, retry_delay=600, retry_delay_max=600)
    first, *_ = record(producer, engine, count=5)
    make_dead(engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED' WHERE sequence = 2")
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DISCARDED' WHERE sequence = 4")
    poison = ShardKeys(KEY).seen(str(first.event_id), 1)
    redis_client.lpush(poison, "of the wrong type")
    assert producer.dead_letters.replay(DeadLetterFilter()) == 3
    assert worker.run_once() == 0
    redis_client.delete(poison)
    for sequence in (5, 3, 1, 5, 3, 5):
        execute(engine, "UPDATE zzol_outbox_event SET due_at = created_at WHERE sequence = :it", it=sequence)
        worker.run_once()
    assert [each.sequence for each in entries(redis_client)] == [1, 3, 5]
    assert [int(fields["prevsequence"]) for _, fields in redis_client.xrange(KEY)[1:]] == [2, 4]


@pytest.mark.extended
@pytest.mark.parametrize("max_attempts", [1, 10])
def test_an_overtaken_replay_that_fails_holds_back_nothing(max_attempts, producer, make_worker, engine, redis_client):
    worker = make_worker(max_attempts=max_attempts, retry_delay=600, retry_delay_max=600)
    first, *_ = record(producer, engine, count=3)
    make_dead(engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED' WHERE sequence = 2")
    execute(engine, APPLY_SECOND)
    redis_client.lpush(ShardKeys(KEY).seen(str(first.event_id), 1), "of the wrong type")
    producer.dead_letters.replay(DeadLetterFilter())
    worker.run_once()
    execute(engine, "UPDATE zzol_outbox_event SET due_at = created_at WHERE sequence = 3")
    worker.run_once()
    assert [each.sequence for each in entries(redis_client)] == [3]


def test_held_letters_use_up_no_limit(producer, engine):
    record(producer, engine, count=5)
    make_dead(engine, ago=60)
    make_dead(engine, "sequence = 1")
    replayed = [producer.dead_letters.replay(DeadLetterFilter(), limit=2) for _ in range(4)]
    assert replayed == [2, 2, 1, 0]


@ON_ONE_DATABASE
@pytest.mark.release
def test_a_held_replay_is_marked_and_named_by_its_event_id(
    producer, make_relay, engine, database_url, redis_server, redis_client, admin
):
    first, second = record(producer, engine, count=2)
    make_dead(engine)
    redis_client.lpush(ShardKeys(KEY).seen(str(first.event_id), 1), "of the wrong type")
    make_relay(engine, [], max_attempts=1)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    said = run_cli("dead-letters", "replay", "--all", "--outbox", "--yes", "--wait", "1m", **env).err
    assert f"dead letter {second.event_id} was held back behind event {first.event_id}" in said
    (held,) = [line for line in run_cli("dead-letters", "list", **env).out.splitlines() if "(held back)" in line]
    assert str(second.event_id) in held
    assert admin.get("/dead-letters").text.count(">held back<") == 1
