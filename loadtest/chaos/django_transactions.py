"""Wrap Django transactions in SQLAlchemy's interface, so that a producer can run the same steps with either library."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, cast

from django import db
from django.db import transaction
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from loadtest.chaos.shared import LIMITS
from loadtest.harness.django_setup import database_entry, using_django
from zzol_relay import Event, Settings, Stream
from zzol_relay import django as relay

__all__ = ["DjangoTransactions", "django_transactions"]


@contextmanager
def django_transactions(streams: Sequence[Stream]) -> Iterator[DjangoTransactions]:
    """Set up Django and yield the adapter. The relay starts lazily on the first event, as it would in a Celery task."""
    database = database_entry(Settings.load().database_url, **LIMITS) | {"CONN_MAX_AGE": 5}
    with using_django({"default": database}, ZZOL_RELAY={"streams": streams, "worker": False}):
        yield DjangoTransactions()


class DjangoTransactions:
    """Stands in for both the relay and a SQLAlchemy connection."""

    @contextmanager
    def begin(self) -> Iterator[Connection]:
        try:
            with _errors(), transaction.atomic():
                yield cast(Connection, self)
        except DBAPIError:
            # Reconnect, because the server may have been demoted to a replica.
            db.connection.close()
            raise
        finally:
            db.close_old_connections()

    @contextmanager
    def begin_nested(self) -> Iterator[None]:
        with _errors(), transaction.atomic():
            yield

    def execute(self, statement: object, values: Any = None) -> Any:
        sql = re.sub(r":(\w+)", r"%(\1)s", str(statement))
        with _errors(), db.connection.cursor() as cursor:
            (cursor.executemany if isinstance(values, list) else cursor.execute)(sql, values)
            row = cursor.fetchone()
        return SimpleNamespace(scalar=lambda: row[0])

    def record(self, target: object, event: Event, *, at: timedelta | None = None) -> Event:
        with _errors():
            return relay.record(event, at=at)

    def record_all(self, target: object, events: Iterable[Event]) -> list[Event]:
        with _errors():
            return relay.record_all(events)

    def record_now(self, target: object, event: Event) -> Event:
        with _errors():
            return relay.record_now(event)

    def cancel(self, target: object, event_id: uuid.UUID) -> bool:
        with _errors():
            return relay.cancel(event_id)


@contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except db.Error as error:
        if db.connection.in_atomic_block:
            # Simulate the worst case: an application that carries on after a deadlock and commits the remaining work.
            transaction.set_rollback(False)
        raise DBAPIError(None, None, error) from error
