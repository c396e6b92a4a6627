"""Log one line for each call of a handler or task, without the event's data or the error's message."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.monitoring.handler_span import SpanOf

JOB_LOGGER = "zzol_relay.jobs"

_log = get_logger(JOB_LOGGER)


def with_job_log(consumer: str, span_of: SpanOf) -> SpanOf:
    """Add the log line to ``span_of``. It costs nothing unless the logger's level is DEBUG when the consumer starts."""
    if not _log.isEnabledFor(logging.DEBUG):
        return span_of

    @contextmanager
    def logged(event: InboundEvent) -> Iterator[None]:
        began = time.monotonic()
        outcome = "returned"
        try:
            with span_of(event):
                yield
        except BaseException as error:
            outcome = type(error).__name__
            raise
        finally:
            fields = {
                "consumer": consumer,
                "type": event.type,
                "channel": event.channel,
                "event_id": str(event.event_id or event.entry_id),
                "attempt": event.deliveries,
                "seconds": round(time.monotonic() - began, 3),
                "outcome": outcome,
            }
            _log.debug("job ended", extra=fields)

    return logged
