"""Metrics, ``status`` and the dashboard show a task as they show a consumer, and report its refunds."""

import pytest
from prometheus_client import CollectorRegistry

from tests.support.consumers import FAST, ORDERS, add_numbers, inbox
from tests.support.dashboard import Visitor, served
from tests.support.outbox import execute
from tests.support.waiting import wait_until
from zzol_relay import GiveUp, RejectedError, RetryLater
from zzol_relay.metrics import Metrics


@pytest.fixture(autouse=True)
def _long_sample_timeout(monkeypatch):
    monkeypatch.setattr("zzol_relay.operations.sampler._TIMEOUT_SECONDS", 30.0)


def refund(session, event, error):
    pass


@pytest.mark.parametrize("kind", ["consumer", "task"])
def test_each_outcome_is_shown(kind, engine, relay_tables, make_relay, service, redis_client):
    service.errors = {
        2: [ValueError("no such account")],
        3: [RejectedError("no")],
        4: [RetryLater("the bank is closed", after=3600)],
    }
    relay = make_relay(engine, [ORDERS], start=False, **FAST)
    function = service if kind == "task" else lambda session, event: service(event)
    getattr(relay, kind)("billing", stream="orders", max_attempts=1)(function)
    registry = CollectorRegistry()
    Metrics(registry).attach(relay)
    add_numbers(redis_client, "A", [1, 2, 3, 4])
    relay.start()

    def metric(name, **labels):
        return registry.get_sample_value(f"zzol_consumer_{name}", {"consumer": "billing", **labels})

    def findings():
        return {each.name for each in relay.diagnose()}

    wait_until(lambda: findings() >= {"consumer-dead-letters", "waiting:billing"})
    wait_until(lambda: [metric("entries_total", outcome=each) for each in ("applied", "rejected")] == [1, 1])
    wait_until(lambda: (metric("handler_seconds_count"), metric("dead_letters")) == (4, 1))
    with served(relay.dashboard(no_auth=True)) as port:
        visitor = Visitor(port)
        assert "Consumer billing has 1 event waiting" in visitor.get("/").text
        assert "the bank is closed" in visitor.get("/retries").text
        assert "no such account" in visitor.get("/consumer-dead-letters").text


def test_status_reports_the_last_hours_refunds(start_task, service, engine, redis_client, monkeypatch):
    def reported():
        return [each.problem for each in relay.diagnose() if each.name == "compensated:billing"]

    service.errors = {number: [GiveUp("the account is closed")] for number in (1, 2)}
    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start_task(on_give_up=refund, compensates=True)
    wait_until(lambda: inbox(engine) == {"applied": 1, "compensated": 2})
    assert "compensated 2 events in the last hour" in reported()[0]
    for module in ("sql.statistics", "diagnosis.consumers"):
        monkeypatch.setattr(f"zzol_relay.operations.{module}.MAX_COMPENSATED", 1)
    assert "compensated at least 1 event" in reported()[0]
    execute(engine, "UPDATE zzol_inbox_dead_letter SET updated_at = '2020-01-01'")
    assert reported() == []
