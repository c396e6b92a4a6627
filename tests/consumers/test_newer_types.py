"""An event waits if a newer declaration of its consumer has its type. ``contract`` has this for each kind and way."""

import pytest
from sqlalchemy import event, text

from tests.support.consumers import KEY, group_is_done, order, record, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql import announcements

pytestmark = pytest.mark.usefixtures("effects")

OLD = ["order.paid"]
NEW = ["order.paid", "bonus"]
REUSE = "zzol_relay.base.deployment.sql.announcements.REUSE_SECONDS"


@pytest.fixture
def release(start_consumer, redis_client, monkeypatch):
    """Starts a process. The first one keeps the only shard until it stops."""
    monkeypatch.setattr("zzol_relay.consumers.transactions.transaction._NEWER_TYPE_RETRY_SECONDS", 0.1)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.deferred_lanes.DEFER_SECONDS", 0.05)
    monkeypatch.setattr(REUSE, 0.1)

    def start(types, **settings):
        relay = start_consumer(declare={"types": types}, max_attempts=1, **settings)
        wait_until_reading(redis_client)
        return relay

    return start


def send_bonus(relay, engine, number=1):
    record(relay, engine, [order("A", number, "bonus"), order("A", number + 1)])


def age(engine, interval):
    """Pretend that every announcement was made earlier."""
    earlier = f"lease_until = lease_until - INTERVAL {interval}, last_run_at = last_run_at - INTERVAL {interval}"
    execute(engine, f"UPDATE zzol_relay_duty SET {earlier} WHERE name LIKE 'consumer:%'")


@pytest.mark.parametrize("types", [NEW, pytest.param(None, marks=pytest.mark.extended)])
def test_only_its_channel_waits_and_the_new_release_handles_it(types, release, engine, effects):
    old = release(OLD)
    new = release(types)
    send_bonus(new, engine)
    record(new, engine, [order("B", 1)])
    wait_until(lambda: old.retries.count() and effects.of("B"))
    (finding,) = [each for each in old.diagnose() if each.name == "waiting:billing"]
    assert "for a newer release" in finding.problem
    assert "that knows bonus" in finding.problem
    assert old.retries.discard(DeadLetterFilter()) == 0
    assert effects.of("A") == []
    old.stop()
    wait_until(lambda: effects.of("A") == [1, 2])


@pytest.mark.extended
def test_the_documented_grants_are_enough(release, engine, make_engine, effects):
    url = create_user(engine, "app", without="alembic")
    execute(engine, f"GRANT INSERT ON effect TO '{url.username}'@'127.0.0.1'")
    old = release(OLD, on=make_engine(url))
    send_bonus(release(NEW, on=make_engine(url)), engine)
    wait_until(old.retries.count)
    old.stop()
    wait_until(lambda: effects.of("A") == [1, 2])


@pytest.mark.extended
def test_a_select_limit_hides_no_declaration(release, engine, make_engine, effects):
    limited = make_engine(engine.url, connect_args={"init_command": "SET sql_select_limit = 1"})
    old = release(OLD, on=limited)
    send_bonus(release(NEW), engine)
    wait_until(lambda: old.retries.count() or effects.count())
    assert effects.of("A") == []


@ON_ONE_DATABASE
@pytest.mark.extended
def test_types_may_be_of_a_subclass_of_str(release, engine, effects):
    class Configured(str):
        """Some parsers of configuration files return such strings."""

    old = release(OLD)
    send_bonus(release([Configured(each) for each in NEW]), engine)
    wait_until(lambda: old.retries.count() or effects.count())
    assert effects.of("A") == []


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_declaration_counts_until_the_next_of_its_rare_heartbeats(release, make_shop, engine, effects):
    old = release(OLD)
    new = make_shop(heartbeat_interval=300)
    new.consumer("billing", stream="orders", types=NEW)(write)
    # Without its loops, the new release can't renew its announcement during the test.
    process_of(new).consumers.announcer.announce()
    age(engine, "4 MINUTE")
    send_bonus(old, engine)
    wait_until(old.retries.count)
    age(engine, "3 MINUTE")
    wait_until(lambda: effects.of("A") == [2])


@pytest.mark.extended
def test_it_waits_on_sqlite(sqlite_engine, make_shop, redis_client):
    handled = []
    relays = [make_shop(on=sqlite_engine) for _ in range(2)]
    for relay, types in zip(relays, (OLD, NEW), strict=True):
        relay.consumer("billing", stream="orders", types=types)(lambda session, event: handled.append(event.data))
        relay.start()
        wait_until_reading(redis_client)
    old, new = relays
    send_bonus(new, sqlite_engine)
    wait_until(old.retries.count)
    old.stop()
    wait_until(lambda: handled == [1, 2])


@ON_ONE_DATABASE
@pytest.mark.extended
def test_an_answer_from_just_before_the_start_is_not_reused(release, make_shop, engine, effects, monkeypatch):
    monkeypatch.setattr(REUSE, 3600)
    old = release(OLD)
    new = make_shop()
    new.consumer("billing", stream="orders", types=NEW)(write)
    send_bonus(old, engine, -1)
    effects.wait_for(1)
    process_of(new).start(may_wait=True)
    send_bonus(new, engine)
    wait_until(lambda: old.retries.count() or effects.count() > 1)
    assert effects.of("A") == [0]


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_rollback_blocks_for_a_minute(release, engine, effects):
    release(OLD).stop()
    release(NEW).stop()
    age(engine, "40 SECOND")
    old = release(OLD)
    send_bonus(old, engine)
    wait_until(old.retries.count)
    age(engine, "30 SECOND")
    wait_until(lambda: effects.of("A") == [2])
    assert old.consumer_dead_letters.count() == 0


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.parametrize(("absence", "waits"), [("6 DAY", False), ("8 DAY", True)])
def test_a_declaration_keeps_its_date_for_a_week(absence, waits, release, engine, effects):
    """Until then, it is a forgotten process of an old release. After that, it is a release that restores its type."""
    release(NEW).stop()
    age(engine, absence)
    without = release(OLD)
    release(NEW)
    send_bonus(without, engine)
    wait_until(lambda: without.retries.count() or effects.count())
    assert effects.of("A") == ([] if waits else [2])


@pytest.mark.extended
def test_forgotten_declarations_make_room_but_a_consumer_keeps_its_handler(engine, make_engine, make_shop):
    url = create_user(engine, "app", without="alembic")
    database = process_of(make_shop(on=make_engine(url))).database
    removed = announcements.Declaration("audit", "orders", handler="shop.audit")
    announcements.announce(database, [removed])
    versions = [announcements.Declaration("billing", "orders", (f"type{n}",), handler="shop.bill") for n in range(6)]
    for version in versions:
        age(engine, "4 DAY")
        announcements.announce(database, [version])
    with engine.connect() as connection:
        stored = announcements.read_announcements(connection, database.tables, "orders")
    assert [each.declaration for each in sorted(stored, key=lambda each: each.date)] == [removed, *versions[-2:]]


@ON_ONE_DATABASE
@pytest.mark.extended
def test_an_outage_ends_no_declaration(release, engine, effects):
    old = release(OLD, heartbeat_interval=3600)
    release(NEW).stop()
    # Nobody could renew for ten minutes, and the old release is the first to reconnect.
    age(engine, "10 MINUTE")
    announcer = process_of(old).consumers.announcer
    announcer._renewed_at[0] -= 600
    announcer.announce()
    send_bonus(old, engine)
    wait_until(lambda: old.retries.count() or effects.count())
    assert effects.of("A") == []


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_failed_announcement_stops_nothing_and_is_repeated(release, engine, effects, monkeypatch):
    with monkeypatch.context() as failing:
        failing.setattr(announcements, "announce", lambda database, *_: database.read("test", text("SELECT missing")))
        send_bonus(release(NEW), engine)
        effects.wait_for(2)
    wait_until(lambda: column(engine, "SELECT name FROM zzol_relay_duty WHERE name LIKE 'consumer:%'"))


@ON_ONE_DATABASE
@pytest.mark.extended
def test_handled_events_need_no_query_and_a_backlog_shares_one(
    release, make_shop, engine, effects, redis_client, monkeypatch
):
    monkeypatch.setattr(REUSE, 3600)
    relay = release(OLD)
    queries = []

    @event.listens_for(engine, "after_cursor_execute")
    def count(connection, cursor, statement, *rest):
        if "relay_duty" in statement:
            queries.append(statement)

    record(relay, engine, [order("A", 0)])
    effects.wait_for(1)
    assert not [each for each in queries if "lease_until" in each]
    relay.stop()
    backlog = [order(f"B{number}", number, type_) for number in range(10) for type_ in ("bonus", *OLD)]
    record(make_shop().start(), engine, backlog)
    wait_until(lambda: redis_client.xlen(KEY) == 21)
    release(OLD)
    effects.wait_for(11)
    wait_until(lambda: group_is_done(redis_client, key=KEY))
    # Each worker may ask before another one has the answer.
    assert 1 <= len([each for each in queries if "lease_until" in each]) <= relay.settings.consumer_concurrency < 10
