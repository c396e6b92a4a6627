"""The transactions of ``bench commit`` in Django. Import this after Django is set up."""

from __future__ import annotations

from typing import Any

from django.db import connections, models, transaction

from zzol_relay import Event
from zzol_relay.django import record

__all__ = ["close_connections", "with_event", "with_outbox_row"]

_INSERT = (
    "INSERT INTO plain_outbox_event (event_id, stream_key, channel, sequence, prev_sequence, payload, occurred_at,"
    " status, retry_count, replays, schema_version, event_type, due_at, claim_token, created_at) VALUES (%(event_id)s,"
    " %(stream_key)s, %(channel)s, %(sequence)s, %(prev_sequence)s, %(payload)s, %(occurred_at)s, 'PENDING', 0, 0, 1,"
    " 'round.finished', UTC_TIMESTAMP(6) + INTERVAL 2 SECOND, %(claim_token)s, UTC_TIMESTAMP(6))"
)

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


def _save(alias: str, room: str, number: int) -> None:
    _Result(room=room, round=number, winner="ann", points=number * 10).save(using=alias)


def with_outbox_row(alias: str, room: str, number: int, row: dict[str, Any]) -> None:
    """The row is written in plain SQL, which is the cheapest way in Django."""
    with transaction.atomic(using=alias):
        _save(alias, room, number)
        with connections[alias].cursor() as cursor:
            cursor.execute(_INSERT, row)


def with_event(alias: str, room: str, number: int, event: Event) -> None:
    with transaction.atomic(using=alias):
        _save(alias, room, number)
        record(event.channel, event.type, event.data, using=alias)
