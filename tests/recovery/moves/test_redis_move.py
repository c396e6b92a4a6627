"""Processes use another Redis than before: in a planned move, or by mistake."""

from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from sqlalchemy.exc import OperationalError

from tests.support.consumers import KEY, ORDERS, order, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.losses import wait_until_seen
from tests.support.outbox import column, execute
from tests.support.streams import entries, statuses
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError, ReshardError
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.operations.diagnosis import is_well
from zzol_relay.recovery.failover.sql.store import TimelineStore

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


def sell(relay, engine, *numbers):
    for number in numbers:
        record(relay, engine, [order("A", number)])


def sent(client):
    return [entry.data for entry in entries(client, "orders")]


def redis_role(relay):
    return relay._process.deployment.current_redis.role


def test_the_new_redis_takes_over_when_the_old_one_has_no_process(
    engine, make_relay, effects, start_consumer, redis_client, own_redis, own_client
):
    old = make_relay(engine, [ORDERS])
    consumer = start_consumer()
    sell(old, engine, 1)
    effects.wait_for(1)
    consumer.stop()
    sell(old, engine, 2)
    wait_until_seen(engine, "orders", groups=["billing"])

    new = make_relay(engine, [ORDERS], redis_url=own_redis.url)
    start_consumer(redis_url=own_redis.url)
    for number in range(3, 9):
        sell(new if number % 2 else old, engine, number)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 8})
    assert (sent(redis_client), sent(own_client)) == (list(range(1, 9)), [])
    assert (redis_role(new), new.health().ready, new.circuit) == ("next", True, "closed")

    old.stop()
    sell(new, engine, 9, 10)
    effects.wait_for(10)
    assert effects.of("A") == sent(own_client) == list(range(1, 11))
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 10})


@pytest.mark.extended
async def test_a_subscription_on_the_new_redis_skips_what_the_old_one_lost_before_its_start(
    engine, make_relay, redis_client, own_redis, own_client
):
    worker = make_relay(engine, [ORDERS])
    wait_until_seen(engine, "orders")
    old = make_relay(engine, [ORDERS], worker=False)
    worker.stop()
    sell(old, engine, 1)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})
    # No worker repairs this loss before the move.
    redis_client.flushall()

    heard = []
    new = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    async with new, new.subscribe("orders", lambda stream, batch: heard.extend(one.sequence for one in batch)):
        assert sent(own_client) == []
        old.stop()
        sell(new, engine, 2)
        await until(lambda: 2 in heard)
    assert sent(own_client) == [1, 2]
    assert heard == [2]


@pytest.mark.extended
def test_what_the_new_redis_has_trimmed_says_nothing_about_the_old_one(
    engine, make_relay, effects, start_consumer, own_redis, own_client
):
    old = make_relay(engine, [ORDERS])
    consumer = start_consumer()
    sell(old, engine, 1)
    effects.wait_for(1)
    consumer.stop()
    make_relay(engine, [ORDERS], redis_url=own_redis.url)
    own_client.execute_command(*epoch_command(KEY, ""))

    # The new Redis gets a direct event while the old one gets a recorded one.
    began_ms, _ = entry_order(own_client.hget(f"{KEY}:shard", "lost_to"))
    wait_until(lambda: own_client.time()[0] * 1000 > began_ms)
    sell(old, engine, 2)
    wait_until_seen(engine, "orders", groups=["billing"])
    own_client.xadd(KEY, {"id": "direct"})
    own_client.xtrim(KEY, maxlen=0, approximate=False)

    old.stop()
    start_consumer(redis_url=own_redis.url)
    effects.wait_for(2)
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
def test_a_redis_that_was_left_comes_back_when_all_processes_use_it(
    engine, make_relay, redis_client, own_redis, own_client
):
    make_relay(engine, [ORDERS]).stop()
    new = make_relay(engine, [ORDERS], redis_url=own_redis.url)
    wait_until(lambda: redis_role(new) == "current")
    straggler = make_relay(engine, [ORDERS])
    sell(straggler, engine, 1)
    wait_until(lambda: sent(own_client) == [1])
    redis_client.flushall()
    wait_until(lambda: redis_client.keys("zzol:redis:*"))
    straggler.run_once()
    assert (redis_role(straggler), sent(redis_client)) == ("retired", [])

    new.stop()
    sell(straggler, engine, 2)
    wait_until(lambda: sent(redis_client) == [1, 2])


@pytest.mark.extended
@pytest.mark.parametrize("remembers_ids", [True, False])
def test_a_deploy_with_a_wrong_url_is_rolled_back(
    remembers_ids, engine, make_relay, effects, start_consumer, redis_client, own_redis, own_client
):
    right = make_relay(engine, [ORDERS])
    consumer = start_consumer()
    sell(right, engine, 1)
    effects.wait_for(1)
    consumer.stop()
    sell(right, engine, 2)
    wait_until_seen(engine, "orders", groups=["billing"])
    redis_client.set("zzol:only-here", "kept")
    right.stop()

    wrong = make_relay(engine, [ORDERS], redis_url=own_redis.url)
    sell(wrong, engine, 3)
    wait_until(lambda: sent(own_client)[-2:] == [2, 3])
    wrong.stop()
    if not remembers_ids:
        redis_client.delete(*redis_client.keys(f"{KEY}:seen:*"))

    right = make_relay(engine, [ORDERS])
    start_consumer()
    sell(right, engine, 4)
    effects.wait_for(4)
    assert effects.of("A") == sent(redis_client) == [1, 2, 3, 4]
    assert redis_client.get("zzol:only-here") == "kept"
    wait_until(lambda: is_well(right.diagnose()))


@pytest.mark.extended
def test_a_script_has_run_against_another_redis(engine, make_relay, redis_client, own_redis, own_client):
    application = make_relay(engine, [ORDERS])
    wait_until_seen(engine, "orders")
    application.stop()
    script = make_relay(engine, [ORDERS], redis_url=own_redis.url, worker=False)
    sell(script, engine, 1)
    assert sent(own_client) == [1], "the first event is in the new Redis when its commit returns"
    script.stop()
    sell(make_relay(engine, [ORDERS]), engine, 2)
    wait_until(lambda: sent(redis_client) == [1, 2])


def decide(relay):
    """The standing after the process has decided once more."""
    relay._process.deployment.identify_redis(always=True)
    return redis_role(relay)


def age_the_worker(engine, seconds):
    """The last worker has polled, and the last move was made, so much earlier."""
    earlier = f"last_run_at = last_run_at - INTERVAL {seconds} SECOND"
    execute(engine, f"UPDATE zzol_relay_duty SET {earlier} WHERE name IN ('poller', 'redis')")


@pytest.fixture
def long_uptime(monkeypatch):
    """The tests' database server may have started a moment ago."""
    real = TimelineStore.activity
    monkeypatch.setattr(TimelineStore, "activity", lambda store: real(store)._replace(uptime=86400.0))


@pytest.mark.extended
def test_a_stray_process_has_met_a_restart(engine, make_relay, redis_client, own_redis, long_uptime):
    only = make_relay(engine, [ORDERS])
    wait_until_seen(engine, "orders")
    wait_until(lambda: only.status().instances)
    stray = make_relay(engine, [ORDERS], redis_url=own_redis.url, worker=False)
    only.stop()
    wait_until(lambda: redis_role(stray) == "current")
    only = make_relay(engine, [ORDERS])
    sell(only, engine, 1)
    assert decide(only) == "retired"

    age_the_worker(engine, 31)
    wait_until(lambda: sent(redis_client) == [1])
    age_the_worker(engine, 31)
    assert (decide(stray), decide(only)) == ("retired", "current")


@pytest.mark.extended
@pytest.mark.parametrize("job", ["loss-check", "overdue-cleanup"])
def test_a_worker_that_has_not_read_its_standing_yet_judges_nothing_by_another_redis(
    job, engine, make_relay, database, own_redis
):
    """It has started while the database was unavailable, and this job is the first that reaches it."""
    application = make_relay(engine, [ORDERS], worker=False)
    worker = make_relay(engine, [ORDERS])
    sell(application, engine, 1, 2)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2})
    wait_until_seen(engine, "orders")
    worker.stop()
    store = TimelineStore(database)
    checked_to = store.read().timeline.value.checked_to

    stray = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    unavailable = OperationalError("", None, Exception(2013, "Lost connection"))
    stray._process.deployment.databases.read = mock.Mock(side_effect=unavailable)
    stray._process.outbox.poller.run_once = mock.Mock(return_value=0)
    stray.start()
    jobs = {each.name: each for each in stray._process.scheduler._loops}
    wait_until(lambda: jobs["poller-lease"].run() or stray._process.outbox.poller_lease.held)
    jobs[job].run()
    assert column(engine, "SELECT former_entry_ids FROM zzol_outbox_event") == [None, None]
    assert store.read().timeline.value.checked_to == checked_to


@pytest.mark.extended
def test_a_stray_worker_wins_only_when_ours_stays_unavailable(engine, make_relay, own_redis, long_uptime):
    application = make_relay(engine, [ORDERS], worker=False)
    worker = make_relay(engine, [ORDERS])
    wait_until(lambda: len(worker.status().instances) == 2)
    stray = make_relay(engine, [ORDERS], redis_url=own_redis.url)
    age_the_worker(engine, 31)
    assert decide(stray) == "next", "among equals, the current one stays"
    wait_until_seen(engine, "orders")
    worker.stop()
    assert decide(stray) == "next", "the worker may only be restarting"
    age_the_worker(engine, 31)
    wait_until(lambda: (redis_role(stray), redis_role(application)) == ("current", "retired"))


@pytest.mark.extended
def test_a_process_has_a_heartbeat_when_it_takes_over(engine, make_relay, database, own_redis):
    make_relay(engine, [ORDERS]).stop()
    by_hand = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    real, seen = TimelineStore.save_redis, []

    def save(store, old, new):
        seen.extend(each.heartbeat.redis == new.id for each in InstanceStore(database).all())
        return real(store, old, new)

    with mock.patch.object(TimelineStore, "save_redis", save):
        by_hand.run_once()
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 60 SECOND")
    wait_until(lambda: by_hand.run_once() == 0 and InstanceStore(database).all()[0].beat_age < 60)
    by_hand.stop()
    assert (seen, InstanceStore(database).all()) == ([True], [])


@pytest.mark.extended
def test_a_relay_that_only_calls_run_once_outlasts_a_killed_stray(engine, make_relay, own_redis, long_uptime):
    make_relay(engine, [ORDERS]).stop()
    by_hand = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    by_hand.run_once()

    def a_minute_passes():
        execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 60 SECOND")
        age_the_worker(engine, 60)
        by_hand._process.deployment.current_redis._outages.last_success -= 60

    a_minute_passes()
    stray = make_relay(engine, [ORDERS], start=False)
    stray.run_once()
    assert redis_role(stray) == "current"
    a_minute_passes()
    by_hand.run_once()
    assert redis_role(by_hand) == "current"


@pytest.mark.extended
@pytest.mark.parametrize("sign", ["failed heartbeat", "young server", None])
def test_nobody_is_silent_while_the_database_is_unavailable(sign, engine, make_relay, own_redis, monkeypatch):
    production = make_relay(engine, [ORDERS], start=False)
    production.run_once()
    production.beat()
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 60 SECOND")
    real, uptime = TimelineStore.activity, 1.0 if sign == "young server" else 86400.0
    monkeypatch.setattr(TimelineStore, "activity", lambda store: real(store)._replace(uptime=uptime))
    stray = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    if sign == "failed heartbeat":
        unavailable = OperationalError(None, None, OSError())
        with mock.patch.object(InstanceStore, "beat", side_effect=unavailable), pytest.raises(OperationalError):
            stray._process._heartbeat()
    stray.run_once()
    assert redis_role(stray) == ("next" if sign else "current")


@pytest.mark.extended
@pytest.mark.parametrize("same_address", [False, True])
def test_status_says_that_it_looks_at_another_redis(same_address, engine, make_relay, own_redis, monkeypatch):
    if same_address:
        # Such as localhost on two machines.
        monkeypatch.setattr("zzol_relay.recovery.moves.current_redis._address_of", lambda settings: "same")
    production = make_relay(engine, [ORDERS])
    wait_until(lambda: production.diagnose() == [])
    laptop = make_relay(engine, [ORDERS], redis_url=own_redis.url, start=False)
    wait_until(lambda: [each.name for each in laptop.diagnose()] == ["other-redis"])
    assert production.settings.redis_url in laptop.diagnose()[0].problem


@pytest.mark.extended
def test_tools_refuse_a_redis_that_is_not_the_current_one(engine, make_relay, redis_client, own_redis):
    def assert_refused(url, reason):
        tool = make_relay(engine, [ORDERS], redis_url=url, start=False)
        with pytest.raises(ReshardError, match=reason):
            tool.reshard("orders", 2)
        with pytest.raises(ConfigurationError, match=reason):
            tool.republish(datetime.now(UTC) - timedelta(hours=1))

    old = make_relay(engine, [ORDERS])
    sell(old, engine, 1)
    wait_until_seen(engine, "orders")
    wait_until(lambda: old.status().instances)
    assert_refused(own_redis.url, "publish to another Redis")
    old.stop()
    new = make_relay(engine, [ORDERS], redis_url=own_redis.url)
    wait_until(lambda: redis_role(new) == "current")
    assert_refused(old.settings.redis_url, "moved away")


@pytest.mark.extended
def test_two_addresses_of_one_redis_are_no_move(engine, make_relay, redis_client, proxied_url):
    make_relay(engine, [ORDERS], worker=False)
    proxied = make_relay(engine, [ORDERS], redis_url=proxied_url, worker=False)
    sell(proxied, engine, 1)
    assert sent(redis_client) == [1]
    redis_client.flushall()
    wait_until(lambda: redis_client.keys("zzol:redis:*"))
    assert redis_role(proxied) == "current"
