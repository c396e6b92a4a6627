"""A paused stream, a broken shard or a blocked channel holds up nobody else, and operators see why events wait."""

# ruff: noqa: F811

import pytest
from sqlalchemy import select
from sqlalchemy.orm import Session

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.large_outbox import FILL, digits  # noqa: F401 - a fixture
from tests.support.migrations import mark_migrated
from tests.support.outbox import KEY, column, execute, make_dead, record
from tests.support.rows import rows_read
from tests.support.streams import entries_in_order, statuses
from tests.support.waiting import wait_until
from zzol_relay import Event, Stream
from zzol_relay.outbox.sql.poller.claims import ClaimStore
from zzol_relay.outbox.sql.poller.parking import Hold
from zzol_relay.telemetry import Claimed, Published, ShardUnusable

pytestmark = pytest.mark.usefixtures("relay_tables")

STREAMS = [Stream(name="room", retention=0), Stream(name="other", retention=0)]
HELD = 2000
ONE_CHANNEL = f"""
UPDATE zzol_outbox_event SET stream_key = '{KEY}', channel = 'room:A', prev_sequence = sequence - 1
"""


@pytest.fixture
def app(engine, make_relay):
    return make_relay(engine, STREAMS, worker=False, mode="polling", start=False)


@pytest.fixture
def backlog(engine, digits):
    execute(
        engine, FILL.replace("WHERE n <= :rows", "WHERE n <= :rows ORDER BY n"), status="PENDING", due=-1, rows=HELD
    )
    execute(engine, ONE_CHANNEL)
    execute(engine, f"INSERT INTO zzol_outbox_channel VALUES ('room:A', {HELD})")


def wait_until_parked(engine):
    in_the_way = (
        "SELECT COUNT(*) FROM zzol_outbox_event WHERE status = 'PENDING' AND due_at >= created_at - INTERVAL 1 DAY"
    )
    wait_until(lambda: column(engine, in_the_way) == [0])


def record_other(app, engine):
    with Session(engine) as session, session.begin():
        return app.record(session, "other:A", "t")


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["pause", "shard", "dead letter"])
def test_held_events_cost_the_others_nothing(cause, engine, app, backlog, make_relay, redis_client):
    if cause == "pause":
        app.pauses.pause("stream", "room", reason="a migration", force=True)
    elif cause == "shard":
        redis_client.set(KEY, "of another program")
    else:
        make_dead(engine, "sequence = 1")
    worker = make_relay(engine, [], database_pool=1, on_dead_letter="block")
    wait_until_parked(engine)
    record_other(app, engine)
    worker.facts.wait_for(Published)
    # A claim that began before the cause was known may have moved some rows back.
    worker.facts.wait_for_beats("poller", 2)
    wait_until_parked(engine)

    # An event whose transaction took long is only found by a search from the start.
    worker._process.scheduler.stop(10)
    worker._process.outbox.waker.stop(10)
    # A worker forgets the blocked channels if its lease lapses for a moment, and now no round would find them again.
    worker._process.outbox.holds.park(lambda: True)
    record_other(app, engine)
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 3 SECOND WHERE channel = 'other:A'")
    assert rows_read(worker, worker.run_once) < 200
    assert redis_client.xlen("zzol:{other:0}") == 2

    app.pauses.resume("stream", "room")
    redis_client.delete(KEY)
    for letter in app.dead_letters.list():
        app.dead_letters.replay([letter.event_id])
    make_relay(engine, [], on_dead_letter="block")
    wait_until(lambda: statuses(engine) == {"PUBLISHED": HELD + 2}, 30)
    assert [entry.sequence for entry in entries_in_order(redis_client)] == list(range(1, HELD + 1))
    assert column(engine, "SELECT MAX(retry_count) FROM zzol_outbox_event") == [0]


@pytest.mark.extended
def test_a_resumed_stream_takes_turns_with_the_others(engine, app, backlog, make_relay, make_worker):
    app.pauses.pause("stream", "room", reason="a migration", force=True)
    parking = make_relay(engine, [])
    wait_until_parked(engine)
    parking.stop()
    event = record_other(app, engine)
    app.pauses.resume("stream", "room")
    worker = make_worker(batch_rows=200)
    assert worker.run_once() == HELD + 1
    batches = [fact.event_ids for fact in worker.facts.of(Claimed)]
    assert any(event.event_id in batch for batch in batches[:3])


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("key", [KEY, f"{KEY}:shard"])
def test_a_key_of_another_type_is_shown_everywhere(
    key, engine, app, make_relay, redis_client, database_url, redis_server, visit
):
    redis_client.set(key, "of another program")
    (event,) = record(app, engine)
    record_other(app, engine)
    worker = make_relay(engine, [], name="w")
    worker.facts.wait_for(ShardUnusable)
    wait_until(lambda: statuses(engine) == {"PENDING": 1, "PUBLISHED": 1})
    health = worker.health()
    assert (health.live, health.ready, KEY in health.reasons[0]) == (True, False, True)
    assert "WRONGTYPE" in column(engine, "SELECT last_error FROM zzol_outbox_event ORDER BY id")[0]

    mark_migrated(engine)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    wait_until(lambda: "health:w" in [finding.name for finding in app.diagnose()])
    for command in (["status", "--health"], ["check"]):
        answer = run_cli(*command, "--json", **env)
        assert (answer.code, f"{key} holds a string" in answer.out) == (1, True), answer
    reader = visit(app)
    reader.log_in()
    assert "holds a string" in reader.get("/").text
    assert "WRONGTYPE" in reader.get(f"/events/{event.event_id}").text

    redis_client.delete(key)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2} and worker.health().ready)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_application_that_cannot_deliver_says_so_and_stays_in_service(engine, make_relay, redis_client):
    relay = make_relay(engine, name="shop")
    redis_client.set(KEY, "of another program")
    record(relay, engine)
    wait_until(lambda: relay.health().problems)
    assert relay.health().ready
    wait_until(lambda: any("shop can't deliver" in each.problem for each in relay.diagnose()))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_poller_that_keeps_failing_is_not_ready_and_lets_another_one_poll(engine, app, make_relay, monkeypatch):
    failing = make_relay(engine, [], poller_lease=1.0)
    wait_until(lambda: failing._process.outbox.poller_lease.held)
    claim = ClaimStore.claim

    def refuse(store, *arguments):
        if store is failing._process.outbox.claims:
            raise PermissionError("UPDATE command denied")
        return claim(store, *arguments)

    monkeypatch.setattr(ClaimStore, "claim", refuse)
    record(app, engine)
    wait_until(lambda: "UPDATE command denied" in str(failing.health().reasons))
    assert not failing.health().ready
    make_relay(engine, [], poller_lease=1.0)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})


@pytest.mark.extended
@ON_ONE_DATABASE
def test_check_says_why_events_wait(engine, app, database_url, redis_server):
    record(app, engine)
    app.pauses.pause("stream", "room", reason="a migration", force=True)
    mark_migrated(engine)
    answer = run_cli("check", "--json", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
    warnings = " ".join(each["found"] for each in answer.json if each["verdict"] == "warn")
    assert ("a migration" in warnings, "No worker" in warnings) == (True, True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("hold", "expected"),
    [
        (Hold("paused", "zzol", "room"), ["room", "room:A", "room:A"]),
        (Hold("paused", "zzol", "roo"), []),
        (Hold("shard", stream_key="zzol:{other:0}"), ["other:A"]),
        (Hold("order", channel="room:A", after=1), ["room:A"]),
    ],
)
def test_a_hold_means_the_same_in_sql_and_in_python(engine, app, hold, expected):
    with app.begin(engine) as connection:
        app.record_all(connection, [Event(channel, "t") for channel in ("other:A", "room", "room:A", "room:A")])
    with engine.connect() as connection:
        covered = connection.scalars(select(TABLES.outbox.c.id).where(hold.covers(TABLES.outbox))).all()
    held = [row for row in app._process.outbox.claims.claim().rows if hold.applies_to(row)]
    assert sorted(row.id for row in held) == sorted(covered)
    assert [row.event.channel for row in held] == expected
