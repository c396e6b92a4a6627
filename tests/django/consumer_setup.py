"""Settings and helpers for consumers that use Django's ORM."""

import pytest

from tests.support.consumers import FAST
from tests.support.outbox import column
from tests.support.telemetry_recorder import TelemetryRecorder
from zzol_relay.django import consumer
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.commands.zzol_consumers import Command

OUTBOX = FAST | {"streams": {"orders": {"groups": True}, "room": {}}, "consumer_lease": 10.0}


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    for name in (
        "runner._POLL_SECONDS",
        "runner._REPLAY_POLL_SECONDS",
        "failures.failure_policy._BLOCKED_RETRY_SECONDS",
        "shard_reader._MAX_POLL_SECONDS",
    ):
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.05)
    monkeypatch.setattr("zzol_relay.consumers.handler_calls._TIME_SLICE_SECONDS", 60.0)
    yield
    declared.clear()


def start(handler, **options):
    consumer("billing", stream="orders", **options)(handler)
    (relay,) = Command().make_relays(["default"], {"names": []})
    relay.facts = TelemetryRecorder()
    relay.observe(relay.facts)
    return relay.start()


def names(engine):
    return column(engine, "SELECT name FROM shop_order ORDER BY id")
