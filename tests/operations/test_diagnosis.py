"""What is wrong with a deployment and what to do, and its rates and latencies, decided from samples of its state."""

import random
from datetime import datetime

import pytest

from tests.support.diagnosis import findings, instance, lag, overview
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.reporting.observers import AGE_BOUNDS, Counters
from zzol_relay.operations.redis.diagnostics import RedisState
from zzol_relay.operations.redis.rate_queues import RateQueue
from zzol_relay.operations.statistics.trends import Trends, quantile
from zzol_relay.recovery.losses.sql.reports import DataLoss, Repaired
from zzol_relay.telemetry import Published

pytestmark = pytest.mark.quick


def failing(attempts: int) -> Instance:
    return instance(failing={"billing": {"event_id": "e", "attempts": attempts, "error": "no"}})


FOUR_SHARDS = {"layouts": {"room": 4}}
ONE_SHARD = {"streams": {"room": 1}}
NOT_READY = {"ready": False}
LOSS = DataLoss(("zzol:{room:0}",), datetime(2026, 1, 1), datetime(2026, 1, 2), 9.0)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"schema_fault": "no table", "redis_error": "unavailable", "redis": None}, ["critical schema"]),
        ({"database_error": "gone", "overview": None}, ["critical database"]),
        ({"redis": None, "redis_error": "refused"}, ["critical redis"]),
        ({"redis": None, "redis_error": "refused", "instances": (instance(circuit="open"),)}, ["critical redis"]),
        ({"instances": (instance(circuit="open"),)}, ["critical circuit"]),
        ({"instances": (instance(circuit="open"), instance("b:2"))}, ["warning circuit"]),
        ({"redis": RedisState("7.0", 1, 0, "allkeys-lru", ())}, ["warning eviction"]),
        ({"redis": RedisState("7.0", 95, 100, "noeviction", ())}, ["warning memory"]),
        ({"instances": ()}, ["critical no-worker"]),
        ({"instances": (instance(role="app"),)}, ["critical no-worker"]),
        ({"instances": (instance(age=31.0),)}, ["critical no-worker", "notice silent"]),
        ({"instances": (instance(role="app+worker"), instance("b:2", age=900.0, health={"live": False}))},
         ["notice silent"]),
        ({"instances": (instance(), instance("b:2", version="2"))}, ["notice versions"]),
        ({"instances": (instance(), instance("b:2", version="1.10.0"))}, ["critical old-release"]),
        ({"instances": (instance(), instance("b:2", version="1.10.0", age=31.0))}, ["notice silent"]),
        ({"instances": (instance(health={"live": False, "reasons": ["hung"]}),)}, ["critical health:box:1"]),
        ({"instances": (instance(health=NOT_READY),)}, ["critical health:box:1"]),
        ({"instances": (instance(health=NOT_READY), instance("b:2"))}, ["warning health:box:1"]),
        ({"overview": overview(backlog={"oldest_unpublished_age": 29.0})}, []),
        ({"overview": overview(backlog={"oldest_unpublished_age": 31.0})}, ["warning late"]),
        ({"overview": overview(backlog={"oldest_unpublished_age": 301.0})}, ["critical late"]),
        ({"overview": overview(backlog={"by_status": {"DEAD_LETTER": 2}})}, ["warning dead-letters"]),
        ({"overview": overview(blocked=2)}, []),
        ({"overview": overview(blocked=2), "instances": (instance(declared={"on_dead_letter": "block"}),)},
         ["critical blocked"]),
        ({"overview": overview(backlog={"consumer_dead_letters": {"billing": 2}})}, ["warning consumer-dead-letters"]),
        ({"overview": overview(backlog={"consumer_dead_letters": {"billing": 2}}),
          "instances": (instance(declared={"consumers": {"billing": {"on_dead_letter": "block"}}}),)},
         ["critical consumer-blocked:billing", "warning consumer-dead-letters"]),
        ({"overview": overview(cleanup_age=27 * 3600.0)}, ["warning cleanup"]),
        ({"overview": overview(backlog={"data_loss": LOSS})}, ["critical data-loss"]),
        ({"overview": overview(backlog={"repaired": Repaired(LOSS.stream_keys, 7, 9.0)})}, ["notice repaired"]),
        ({"overview": overview(backlog={"unverified_age": 59.0})}, []),
        ({"overview": overview(backlog={"unverified_age": 301.0})}, ["critical unverified"]),
        ({"overview": overview(backlog={"unverified_age": 301.0}), "instances": ()}, ["critical no-worker"]),
        ({"instances": (instance(declared={"streams": {"room": 4}}, **FOUR_SHARDS),)}, []),
        ({"instances": (instance(declared=ONE_SHARD, **FOUR_SHARDS),)}, ["notice shards:room"]),
        ({"instances": (failing(2),)}, []),
        ({"instances": (failing(3), failing(2))}, ["warning failing:billing"]),
        ({"redis": lag(59.0)}, []),
        ({"redis": lag(59.0), "unattended": {"billing": 29.0}}, []),
        ({"redis": lag(59.0), "unattended": {"billing": 31.0}}, ["warning no-consumer:billing"]),
        ({"redis": lag(301.0), "unattended": {"billing": 301.0}},
         ["critical no-consumer:billing", "warning lag:billing"]),
        ({"redis": lag(59.0), "unattended": {"billing": 31.0}, "is_another_redis": True}, ["warning other-redis"]),
        ({"redis": lag(59.0), "unattended": {"billing": 31.0}, "database_error": "gone", "overview": None},
         ["critical database"]),
        ({"redis": lag(61.0)}, ["warning lag:billing"]),
        ({"redis": lag(3 * 86400.0)}, ["warning lag:billing"]),
        ({"redis": lag(4 * 86400.0)}, ["warning lag:billing", "warning unhandled:billing"]),
        ({"redis": lag(8 * 86400.0)}, ["critical unhandled:billing", "warning lag:billing"]),
    ],
    ids=lambda value: ", ".join(value) or "well" if isinstance(value, list) else "",
)  # fmt: skip
def test_each_problem_is_found_and_comes_with_advice(changes, expected):
    found = findings(**changes)
    assert [f"{each.level} {each.name}" for each in found] == expected
    for each in found:
        assert each.problem
        assert each.advice


def test_the_worst_problem_comes_first():
    dead = overview(backlog={"by_status": {"DEAD_LETTER": 100_001}})
    first, second = findings(overview=dead, redis=None, redis_error="unavailable")
    assert [first.level, second.level] == ["critical", "warning"]
    assert "over 100,000" in second.problem


@pytest.mark.parametrize(
    ("counts", "problem"),
    [
        ({"results": 1}, "Consumer results has 1 dead letter."),
        ({"results": 1200}, "Consumer results has 1,200 dead letters."),
        ({"results": 1, "mail": 1, "billing": 1}, "Consumers billing, mail and results have 3 dead letters in total."),
    ],
)
def test_a_finding_is_a_sentence_with_the_right_plural(counts, problem):
    (found,) = findings(overview=overview(backlog={"consumer_dead_letters": counts}))
    assert found.problem == problem


@pytest.mark.parametrize(("consumer", "on_replay"), [("billing", "decline"), ("billing", "apply"), ("mail", "decline")])
def test_declined_replays_are_explained_only_for_a_consumer_that_declines_them(consumer, on_replay):
    process = instance(settings={f"consumers.{consumer}.on_replay": on_replay})
    (found,) = findings(overview=overview(backlog={"consumer_dead_letters": {"billing": 1}}), instances=(process,))
    assert ("declined" in found.advice) == ((consumer, on_replay) == ("billing", "decline"))


def test_rates_come_from_the_last_two_heartbeats():
    trends = Trends()

    def beat(now: float, published: int, retried: int, ages: list[int]) -> None:
        heartbeat = instance(age=0.5, published_after_commit=published, retried=retried, ages={"after_commit": ages})
        trends.feed(now, [heartbeat])

    zero = [0] * (len(AGE_BOUNDS) + 1)
    beat(100.0, 1000, 3, [10, *zero[1:]])
    assert trends.rates()["after_commit"] == 0.0
    assert trends.counts()["retried"] == (3, 0)
    assert sum(trends.ages()) == 0, "earlier events do not belong to the last minute"
    trends.feed(102.0, [instance(age=2.5, published_after_commit=1000)])
    assert trends.rates()["after_commit"] == 0.0, "the same heartbeat was read again"
    beat(105.0, 1050, 5, [10, 50, *zero[2:]])
    assert trends.rates()["after_commit"] == 10.0
    assert trends.counts()["retried"] == (5, 2)
    assert trends.ages() == [0, 50, *zero[2:]]
    trends.feed(106.0, [])
    assert trends.rates()["after_commit"] == 0.0, "the process has ended"


def test_a_process_that_has_died_publishes_nothing():
    trends = Trends()
    trends.feed(0.0, [instance(age=0.0, published_poller=0)])
    for now in range(5, 45, 5):
        trends.feed(now, [instance(age=now - 5.0, published_poller=500)])
    assert trends.rates()["poller"] == 0.0


def test_what_happened_while_nobody_looked_is_not_the_last_minute():
    trends = Trends()
    trends.feed(0.0, [instance(age=0.0, retried=0)])
    trends.feed(3600.0, [instance(age=0.0, retried=900)])
    assert trends.counts()["retried"] == (900, 0)


def test_a_counter_that_starts_again_gives_no_negative_rate():
    trends = Trends()
    trends.feed(0.0, [instance(age=0.0, published_poller=100)])
    trends.feed(5.0, [instance(age=0.0, published_poller=10)])
    assert trends.rates()["poller"] == 0.0


@pytest.mark.parametrize(
    "counters", [{}, {"ages": None}, {"ages": {"after_commit": "x"}}, {"ages": {"after_commit": [1]}}, {"retried": "x"}]
)
def test_unknown_heartbeats_of_other_releases_are_ignored(counters):
    trends = Trends()
    for now in (0.0, 5.0):
        trends.feed(now, [instance(age=0.0, **counters)])
    assert sum(trends.ages()) == 0
    assert findings(instances=(instance(**counters, health=3, declared=[1]),)) == []


def test_quantiles_lie_within_their_bucket():
    counts = [0] * (len(AGE_BOUNDS) + 1)
    assert quantile(counts, 0.5, 0.0) is None
    counts[1] = 100
    assert quantile(counts, 0.5, 0.09) == pytest.approx(0.00075)
    counts[3] = 100
    assert quantile(counts, 0.99, 0.6) == pytest.approx(0.002 + 0.003 * 0.98)
    counts[-1] = 1000
    assert quantile(counts, 0.99, 1e6) == AGE_BOUNDS[-1]


def test_no_quantile_exceeds_the_largest_value():
    def estimate(ages, fraction):
        counters = Counters()
        counters(Published("poller", (), tuple(ages)))
        histograms, seconds = counters.publish_ages()
        trends = Trends()
        trends.feed(0.0, [instance(age=0.0, ages=histograms, age_seconds=seconds)])
        return quantile(trends.ages_since_start(), fraction, trends.age_seconds(since_start=True))

    assert [estimate([33.0] * 10, fraction) for fraction in (0.5, 0.99)] == [33.0, 33.0]
    assert 32.9 < estimate([0.0015] * 100 + [33.0] * 10, 0.99) <= 33.0
    chance = random.Random(1)
    for _ in range(200):
        ages = [chance.lognormvariate(-2, 3) for _ in range(chance.randint(1, 20))]
        assert estimate(ages, 0.99) <= max(ages) * (1 + 1e-9)


def test_a_process_counts_the_ages_of_published_events():
    counters = Counters()
    counters(Published("after_commit", (), (0.0004, 0.0007, 700.0)))
    ages = counters.publish_ages()[0]["after_commit"]
    assert (ages[0], ages[1], ages[-1], sum(ages)) == (1, 1, 1, 3)


@pytest.mark.parametrize("retrying", [{"billing": 3}, {"": 3}, {"billing": 2, "": 1}])
def test_the_advice_for_retries_never_pauses_a_stream(retrying):
    (found,) = findings(overview=overview(retrying=retrying))
    assert (found.name, found.level) == ("retries", "warning")
    assert "stream" not in found.advice
    assert ("pause only that consumer" in found.advice) == ("billing" in retrying)
    assert ("If publishing fails" in found.advice) == ("" in retrying)


@pytest.mark.parametrize(
    ("process", "advice"),
    [
        (failing(1), "a failing event"),
        (failing(9), "a failing event"),
        (instance(declared={"consumers": {"billing": {"on_dead_letter": "block"}}}), "dead letters first"),
        (instance(held={"billing": {"count": 1, "seconds": 90.0}}), "open transaction"),
        (instance(failing={"mail": {"event_id": "e", "attempts": 9, "error": "no"}}), "more shards"),
        (instance(age=900.0, failing={"billing": {"event_id": "e", "attempts": 9, "error": "no"}}), "more shards"),
    ],
)
def test_the_advice_for_lag_names_what_the_events_wait_for(process, advice):
    with_dead_letter = overview(backlog={"consumer_dead_letters": {"billing": 1}})
    found = findings(redis=lag(90.0), instances=(process,), overview=with_dead_letter)
    (behind,) = (each for each in found if each.name == "lag:billing")
    assert behind.level == "warning"
    assert advice in behind.advice
    assert ("faster" in behind.advice) == (advice == "more shards")


def test_a_backlog_that_is_due_to_the_rate_is_no_stall():
    """Not even if a call has failed."""
    limited = instance(rate_limited={"billing": "20/s"}, failing=failing(1).counters["failing"])
    queues = {"billing": RateQueue("20/s", 2400)}
    assert findings(redis=lag(1.0), instances=(limited,), rate_queues=queues) == []
    (behind,) = findings(redis=lag(90.0), instances=(limited,), rate_queues=queues)
    assert (behind.name, behind.level) == ("rate:billing", "notice")
    assert "2,400 calls waiting at 20/s, about 2 min left" in behind.problem
    (behind,) = findings(redis=lag(90.0), instances=(instance(rate_limited={"mail": "20/s"}),), rate_queues=queues)
    assert (behind.name, behind.level) == ("lag:billing", "warning")


def test_a_lag_during_an_outage_of_the_database_needs_no_more_processes():
    _, behind = findings(redis=lag(90.0), instances=(), database_error="gone", overview=None)
    assert behind.advice.startswith("Bring the database back")


def test_a_finished_repair_comes_after_a_current_notice():
    both = overview(retrying={"billing": 1}, backlog={"repaired": Repaired(LOSS.stream_keys, 7, 9.0)})
    assert [each.name for each in findings(overview=both)] == ["retries", "repaired"]


def test_ignored_entries_are_named_only_in_the_lag_of_their_consumer():
    ignoring = (instance(ignoring=["billing"]),)
    assert findings(redis=lag(1.0), instances=ignoring) == []
    (behind,) = findings(redis=lag(90.0), instances=ignoring)
    assert "separate stream" in behind.advice
    (behind,) = findings(redis=lag(90.0), instances=(instance(ignoring=["mail"]),))
    assert "separate stream" not in behind.advice


@pytest.mark.parametrize(
    ("server", "error", "is_login"),
    [
        ("redis", "Redis cannot be reached: WRONGPASS invalid username-password pair or user is disabled.", True),
        ("redis", "NOAUTH Authentication required.", True),
        ("redis", "ERR AUTH <password> called without any password configured for the default user.", True),
        ("redis", "no Sentinel knows a primary of 'main' (a:1: it refuses the login; add ?sentinel_password=)", True),
        ("redis", "Error 111 connecting to 127.0.0.1:1. Connection refused.", False),
        ("database", "Access denied for user 'app'@'localhost' (using password: YES) (1045)", True),
        ("database", "Access denied, this account is locked (4151)", True),
        ("database", "Can't connect to MySQL server on 'db-1045' (2003)", False),
    ],
)
def test_a_refused_login_is_not_called_an_outage(server, error, is_login):
    missing = "redis" if server == "redis" else "overview"
    (found,) = findings(**{f"{server}_error": error, missing: None})
    assert (found.name, found.level) == (server, "critical")
    assert error.rstrip(".") in found.problem
    assert ("is unavailable" not in found.problem) is is_login
    assert (f"{server}_url" in found.advice) is is_login


def declaring(policy, age):
    declared = {"on_dead_letter": policy, "consumers": {"billing": {"on_dead_letter": policy}}}
    return instance(f"{policy}:1", age=age, declared=declared)


@pytest.mark.parametrize(
    ("instances", "is_blocked"),
    [
        ((declaring("block", 900.0), declaring("skip", 1.0)), False),
        ((declaring("block", 1.0), declaring("skip", 1.0)), True),
        ((declaring("block", 900.0), instance()), True),
    ],
)
def test_the_policy_of_a_dead_process_counts_only_if_no_live_process_declares_one(instances, is_blocked):
    stuck = overview(blocked=2, backlog={"consumer_dead_letters": {"billing": 2}})
    names = {finding.name for finding in findings(overview=stuck, instances=instances)}
    assert ("blocked" in names, "consumer-blocked:billing" in names) == (is_blocked, is_blocked)
