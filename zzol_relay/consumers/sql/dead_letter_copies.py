"""Copy a dead letter's event to its consumer's ``dead_letter_stream``.

The copy is stored as a scheduled event that is due immediately, and a worker moves it to the outbox. Recording it
directly would make the dead letter wait for the target channel's lock.
"""

from __future__ import annotations

import uuid
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

from sqlalchemy import Connection, NestedTransaction
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import format_error, is_retryable
from zzol_relay.base.database.connections.foreign_session import qualified_tables
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.sql.inbox import short_lock_timeout
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.scheduled.sql.store import ScheduledStore

_log = get_logger("zzol_relay.consumer")


class DeadLetterCopies:
    """Writes copies of one consumer's dead letters to the stream ``target``."""

    def __init__(self, database: Database, streams: KnownLayouts, *, consumer: str, target: str) -> None:
        self._database = database
        self._streams = streams
        self._consumer = consumer
        self._target = target

    def add(self, connection: Connection, event: InboundEvent) -> None:
        """Store the copy in the dead letter's transaction, or log why that failed.

        An error propagates only if it's temporary, like a lock timeout or a lost connection. The consumer then tries
        again to store both the dead letter and its copy.
        """
        store = ScheduledStore(self._database, qualified_tables(self._database, connection))
        savepoint = connection.begin_nested()
        try:
            # An open transaction may hold a gap lock in the table. Don't keep the other channels waiting for that.
            with nullcontext() if self._database.is_sqlite else short_lock_timeout(connection):
                store.add(connection, self._copy_of(event), timedelta(0))
        except Exception as error:
            if is_retryable(error) or connection.invalidated or not _roll_back(savepoint):
                raise
            # InvalidEventError means that the copy's ID is taken, so an earlier dead letter has already been copied.
            if not isinstance(error, InvalidEventError):
                self._log_failure(event, error)
        else:
            savepoint.commit()

    def _copy_of(self, event: InboundEvent) -> OutgoingEvent:
        assert event.event_id is not None
        copy = event.reply(
            event.type,
            channel=f"{self._target}:{event.key}" if event.ordered else self._target,
            event_id=uuid.uuid5(event.event_id, f"dead:{self._consumer}"),
            schema_version=event.schema_version,
            occurred_at=datetime.now(UTC),
        )
        stream_key = self._streams.key_of(copy)
        assert stream_key is not None
        return OutgoingEvent(id=0, event=copy, data=event.raw_data, stream_key=stream_key)

    def _log_failure(self, event: InboundEvent, error: Exception) -> None:
        log_fields = {
            "consumer": self._consumer,
            "event_id": str(event.event_id),
            "dead_letter_stream": self._target,
            "error": format_error(error),
        }
        _log.error("could not copy a dead letter to its stream; the copy isn't tried again", extra=log_fields)


def _roll_back(savepoint: NestedTransaction) -> bool:
    """Roll back to the savepoint. Return False if it is gone because the transaction has ended."""
    try:
        savepoint.rollback()
    except DBAPIError:
        return False
    return True
