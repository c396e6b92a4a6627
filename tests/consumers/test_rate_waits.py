"""Waiting for the ``rate`` holds nothing, wastes no token, and is told apart from a stall."""

import time
import uuid
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.support.backend import SECRET, Backend
from tests.support.consumers import FAST, KEY, ORDERS, add_entry, add_numbers, add_replays, inbox, order, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import RetryLater
from zzol_relay.consumers.calls.busy_lanes import BusyLanes
from zzol_relay.consumers.redis.token_bucket import TokenBucket
from zzol_relay.consumers.webhooks.sender import WebhookSender
from zzol_relay.telemetry import ConsumerBehind
from zzol_relay.testing import run_consumers

HOUR = 3600


@pytest.fixture
def bucket(monkeypatch):
    """Grants only its ``tokens``, which never expire, and counts its ``refusals``."""
    bucket = SimpleNamespace(tokens=1, refusals=0)

    async def draw(_, count, max_wait):
        if not bucket.tokens:
            bucket.refusals += 1
            return 0, 60.0
        bucket.tokens -= 1
        return 1, 0.0

    monkeypatch.setattr(TokenBucket, "draw", draw)
    monkeypatch.setattr("zzol_relay.consumers.calls.rate._TOKEN_SECONDS", 600.0)
    monkeypatch.setattr("zzol_relay.consumers.calls.rate._MAX_WAIT_SECONDS", 0.05)
    return bucket


@pytest.fixture
def backend():
    with closing(Backend(lambda events: 500 if events else 200).start()) as backend:
        yield backend


@pytest.fixture
def start_webhook(backend, relay_tables, start_consumer, make_shop):
    def start():
        relay = make_shop(webhook_secret=SECRET)
        relay.webhook("billing", stream="orders", url=backend.url, rate="1/h")
        return relay.start()

    return start


@ON_ONE_DATABASE
@pytest.mark.parametrize("waiting", ["probe", "resend"])
def test_a_replay_holds_its_locks_only_during_its_requests(
    waiting, bucket, backend, start_webhook, engine, monkeypatch
):
    def is_locked():
        return not column(engine, "SELECT fields FROM zzol_inbox_dead_letter FOR UPDATE SKIP LOCKED")

    def answer(events):
        if events:
            locked.append(is_locked())
        return 500 if len(backend.requests) == 1 else 200

    locked = []
    backend.answer = answer
    monkeypatch.setattr(WebhookSender, "_is_flaky", lambda sender: waiting == "resend")
    add_replays(engine, [("A", 1)])
    start_webhook()
    wait_until(lambda: bucket.refusals)
    assert (locked, is_locked()) == ([True], False)
    bucket.tokens = 100
    status = "SELECT status FROM zzol_inbox_dead_letter"
    wait_until(lambda: column(engine, status) != ["PENDING"])
    assert (locked, backend.of("orders:A")) == (([True], []) if waiting == "probe" else ([True, True], [1]))


@ON_ONE_DATABASE
def test_a_stop_does_not_wait_for_a_probes_token(bucket, backend, start_webhook, redis_client, caplog):
    add_numbers(redis_client, "A", [1])
    relay = start_webhook()
    wait_until(lambda: bucket.refusals)
    relay.stop()
    assert len(backend.requests) == 1
    assert "has not ended in time" not in caplog.text


@ON_ONE_DATABASE
def test_an_ignored_event_that_is_redelivered_needs_no_token(bucket, start_task, service, redis_client):
    add_entry(redis_client, "A", 1, sequence=1, type="viewed")
    add_numbers(redis_client, "A", [2])
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "crashed", {KEY: ">"})
    start_task(rate="1/h", types=["order.paid"])
    wait_until(lambda: service.calls or bucket.refusals)
    assert service.of("A") == [2]


@ON_ONE_DATABASE
def test_an_event_that_waits_for_a_replay_needs_no_token(
    bucket, start_task, service, engine, redis_client, monkeypatch
):
    holds = []
    hold = BusyLanes.hold
    monkeypatch.setattr(BusyLanes, "hold", lambda *arguments: (holds.append(1), hold(*arguments))[1])
    bucket.tokens = 2
    service.slow = {1}
    add_replays(engine, [("A", 1)])
    start_task(rate="1/h")
    service.wait_for(1)
    add_entry(redis_client, "A", 2)
    wait_until(lambda: len(holds) >= 2 or bucket.refusals)
    assert not bucket.refusals
    service.gate.set()
    wait_until(lambda: inbox(engine) == {"applied": 2})


@ON_ONE_DATABASE
@pytest.mark.parametrize("trouble", ["none", "fails", "asks to wait", "hangs", "days behind"])
def test_the_lag_alert_tells_the_rate_from_a_stall(trouble, bucket, start_task, service, redis_client):
    age = 48 * HOUR if trouble == "days behind" else HOUR
    for number, channel in enumerate("ABC", 1):
        fields = {"id": str(uuid.uuid4()), "type": "t", "subject": f"orders:{channel}", "data": number}
        redis_client.xadd(KEY, fields | {"time": "2026-01-01T00:00:00Z"}, f"{int((time.time() - age) * 1000)}-{number}")
    service.slow = {1} if trouble == "hangs" else set()
    service.errors = {1: {"fails": [ValueError()], "asks to wait": [RetryLater("not yet", after=600)]}.get(trouble)}
    relay = start_task(rate="1/h")
    wait_until(lambda: bucket.refusals > 3)
    relay.facts.wait_for(ConsumerBehind, count=len(relay.facts.of(ConsumerBehind)) + 2)
    report = relay.facts.of(ConsumerBehind)[-1]
    service.gate.set()
    alerting_age = report.oldest_age - report.planned_wait
    assert report.oldest_age >= age
    if trouble in ("none", "fails"):
        assert alerting_age == 0
    elif trouble == "days behind":
        assert alerting_age >= age
    else:
        assert 0.05 < alerting_age < 60


async def test_the_testing_tools_do_not_wait_for_the_rate(sqlite_engine, make_relay, service):
    relay = make_relay(sqlite_engine, [ORDERS], start=False, **FAST)
    relay.task("billing", stream="orders", rate="5/h")(service)
    record(relay, sqlite_engine, [order("A", 1), order("A", 2)])
    await run_consumers(relay)
    assert service.of("A") == [1, 2]
