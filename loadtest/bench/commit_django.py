"""The transactions of ``bench commit`` in Django. Import this after Django is set up."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.db import connections, models, transaction
from django.utils import timezone

from zzol_relay import Event
from zzol_relay.django import record

__all__ = ["close_connections", "with_event", "with_outbox_row"]

close_connections = connections.close_all


class _Result(models.Model):
    id: Any = models.AutoField(primary_key=True)
    room: Any = models.CharField(max_length=32)
    round: Any = models.IntegerField()
    winner: Any = models.CharField(max_length=32)
    points: Any = models.IntegerField()

    class Meta:
        app_label = "bench"
        db_table = "bench_result"


class _OutboxRow(models.Model):
    id: Any = models.BigAutoField(primary_key=True)
    event_id: Any = models.BinaryField()
    stream_key: Any = models.CharField(max_length=255)
    channel: Any = models.CharField(max_length=255)
    sequence: Any = models.BigIntegerField()
    prev_sequence: Any = models.BigIntegerField()
    event_type: Any = models.CharField(max_length=128, default="round.finished")
    schema_version: Any = models.IntegerField(default=1)
    payload: Any = models.BinaryField()
    status: Any = models.CharField(max_length=16, default="PENDING")
    retry_count: Any = models.IntegerField(default=0)
    replays: Any = models.IntegerField(default=0)
    claim_token: Any = models.BinaryField()
    occurred_at: Any = models.DateTimeField()
    due_at: Any = models.DateTimeField()
    created_at: Any = models.DateTimeField()

    class Meta:
        app_label = "bench"
        db_table = "plain_outbox_event"


def _save(alias: str, room: str, number: int) -> None:
    _Result(room=room, round=number, winner="ann", points=number * 10).save(using=alias)


def with_outbox_row(alias: str, room: str, number: int, row: dict[str, Any]) -> None:
    now = timezone.now()
    times = {"occurred_at": now, "created_at": now, "due_at": now + timedelta(seconds=2)}
    with transaction.atomic(using=alias):
        _save(alias, room, number)
        _OutboxRow(**row | times).save(using=alias)


def with_event(alias: str, room: str, number: int, event: Event) -> None:
    with transaction.atomic(using=alias):
        _save(alias, room, number)
        record(event.channel, event.type, event.data, using=alias)
