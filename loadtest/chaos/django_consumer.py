"""A worker whose handler uses Django's ORM.

It joins the same consumer and payout task as the other workers and is verified with them.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connection, models, transaction

from loadtest.chaos.shared import DURABLE, LIMITS, ActionLog, streams
from loadtest.chaos.tasks import PAYOUT, PAYOUT_OPTIONS, Service
from loadtest.chaos.waits import wait_for_some
from loadtest.harness.django_setup import database_entry, using_django
from zzol_relay import InboundEvent, Relay, Settings
from zzol_relay.django import consumer, record, task
from zzol_relay.django.management.commands.zzol_consumers import Command

__all__ = ["django_relay"]


@contextmanager
def django_relay(activities: Collection[str], rng: random.Random, log: ActionLog, service: Service) -> Iterator[Relay]:
    """Yield the relay that ``manage.py zzol_consumers`` would run, without starting it."""
    databases = {"default": database_entry(Settings.load().database_url, **LIMITS)}
    with using_django(databases, ZZOL_RELAY={"streams": streams(activities)}):
        handled = _model(
            "chaos_handled", entry_id=models.TextField(), at=models.FloatField(), process=models.IntegerField()
        )
        committed = _model("chaos_committed")
        settled = _model("chaos_settled", entry_id=models.TextField(), receipt=models.TextField(null=True))

        def book(event: InboundEvent, receipt: str) -> None:
            settled.objects.create(**service.row(event, receipt))

        def refund(event: InboundEvent, error: str) -> None:
            settled.objects.create(**service.row(event, None))

        task(PAYOUT, on_success=book, on_give_up=refund, **PAYOUT_OPTIONS)(service.pay)

        @consumer("chaos", stream="room", on_replay="apply")
        def handle(event: InboundEvent) -> None:
            assert event.event_id is not None
            handled.objects.create(
                event_id=event.event_id.bytes, entry_id=event.entry_id, at=time.time(), process=os.getpid()
            )
            # Registering a callback makes this the last handler call in its transaction. Do so only sometimes, so that
            # other calls still share transactions.
            if rng.random() < 0.3:
                transaction.on_commit(lambda: log.write(f"handled by Django's ORM: {event.event_id}"))
            if rng.random() < 0.1:
                answer = record(event.reply("answered", channel=f"{DURABLE}:re-{event.key}"))
                assert answer.event_id is not None
                committed.objects.create(event_id=answer.event_id.bytes)
            if "failing-handlers" in activities and rng.random() < 0.003:
                raise RuntimeError("this handler fails sometimes, on purpose")
            if "waiting-handlers" in activities:
                wait_for_some(event)
            if "lost-transactions" in activities and rng.random() < 0.003:
                with connection.cursor() as cursor:
                    cursor.execute("ROLLBACK")

        yield Command().make_relays(["default"], {"names": []})[0]


def _model(table: str, **fields: Any) -> Any:
    """Create a model class at run time, since models can't be defined until Django is set up."""
    meta = type("Meta", (), {"app_label": "chaos", "db_table": table})
    fields |= {"id": models.BigAutoField(primary_key=True), "event_id": models.BinaryField()}
    return type(table.title(), (models.Model,), {"__module__": __name__, "Meta": meta, **fields})
