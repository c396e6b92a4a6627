"""Finds events in the outbox and in the streams, and reconstructs their history."""

from __future__ import annotations

import dataclasses
import functools
import math
import re
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC

from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.database.row_status import SETTLED
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.operations.event_history import DirectEvent, EventHistory, as_sent, direct_event
from zzol_relay.operations.redis.search_entries import search_entries
from zzol_relay.operations.sql.find_events import SCAN_BATCH_ROWS, EventFinder
from zzol_relay.operations.sql.retries import Retry, RetryStore
from zzol_relay.operations.sql.undone import UNDONE, UndoneEventStore
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.outbox.sql.writer import OutboxRecord
from zzol_relay.recovery.losses.redis.verification import Verifier
from zzol_relay.recovery.losses.shard_state import Witness

_MAX_ROW_ID = 10**17
"""Above all row ids."""
_MAX_CAUSED_EVENTS = 50
_MAX_CLOCK_SKEW_MS = 60_000
"""Milliseconds by which the clock of Redis may be behind that of the database."""
_EFFECT_WINDOW_MS = 1000
"""Most effects of an event follow within this time."""


@dataclasses.dataclass(frozen=True, slots=True)
class Found:
    """Events without their payloads, newest first. If there may be more, pass ``further`` as ``after``."""

    events: list[OutboxRecord | DirectEvent]
    further: str = ""


class Events:
    """``relay.events``: finds recorded events for the retention (24 h), and direct ones while their stream has them."""

    def __init__(
        self,
        finder: EventFinder,
        audit: AuditStore,
        retries: RetryStore,
        undone: UndoneEventStore,
        publisher: OutboxPublisher,
        shards: Callable[[], list[str]],
    ) -> None:
        self._finder = finder
        self._audit = audit
        self._retries = retries
        self._undone = undone
        self._publisher = publisher
        self._shards = shards

    def search(self, text: str = "", *, limit: int = 100, after: str = "", seconds: float = math.inf) -> Found:
        """Search recorded events by channel (``room:ABCD``), key (``ABCD``), type, correlation id or causation id.

        Without ``text``, the newest events. Only channels and keys have an index. For the others, this reads the table
        until it has ``limit`` events, or for ``seconds``.
        """
        # Channels come from their index, however old they are. So each of the two searches has its own cursor.
        cursors = re.fullmatch("([0-9]{1,18})-([0-9]{1,18})", after)
        below = int(cursors[1]) if cursors else _MAX_ROW_ID
        channels_below = int(cursors[2]) if cursors else _MAX_ROW_ID
        found, further = self._finder.search(text, limit=limit, below=below, seconds=seconds)
        if text and channels_below:
            for channel in {text, *(f"{logical_stream(key)}:{text}" for key in self._shards())}:
                found += self._finder.by_channel(channel, limit=limit, payloads=False, below=channels_below)
        newest = sorted({record.id: record for record in found}.values(), key=lambda record: -record.id)[:limit]
        end = newest[-1].id if len(newest) == limit else 0
        below = min(below, max(further or 0, end))
        channels_below = min(channels_below, end)
        next_page = f"{below}-{channels_below}" if below or channels_below else ""
        return Found([*newest], next_page)

    def search_direct(self, text: str = "", *, limit: int = 100, after: str = "", seconds: float = math.inf) -> Found:
        """Like ``search``, for direct events. It reads the streams, and raises ``BrokerUnavailableError``."""
        is_entry_id = re.fullmatch("[1-9][0-9]{0,17}-[0-9]{1,18}", after)
        before = after if is_entry_id else ""
        return self._search_streams(text, limit=limit, before=before, seconds=seconds)

    def find(self, event_id: uuid.UUID) -> OutboxRecord | None:
        """Return the event's row, or None if the outbox does not have it."""
        return self._finder.by_id(event_id)

    def of_channel(self, channel: str, *, limit: int = 100) -> list[OutboxRecord]:
        """List the newest ``limit`` events of a channel, in order. Raises ``InvalidEventError``."""
        validate_channel(channel)
        return self._finder.by_channel(channel, limit=limit)

    def of_correlation(self, correlation_id: str, *, limit: int = 100) -> list[OutboxRecord]:
        """List the newest ``limit`` events with a correlation id, oldest first. Reads the whole table, as there is no
        index."""
        found, _ = self._finder.search(correlation_id, ["correlation_id"], limit=limit, payloads=True)
        return found[::-1]

    def waiting_behind(self, event_id: uuid.UUID) -> int:
        """Count the later events of the same channel that are not published yet, up to 100,000."""
        record = self._finder.by_id(event_id)
        return 0 if record is None else self._finder.waiting_behind(record)

    def failures(self, event_id: uuid.UUID) -> list[Retry]:
        """List the failed attempts of the poller and of each consumer on an event, with their tracebacks."""
        return self._retries.of_event(event_id)

    def history(
        self, event_id: uuid.UUID, *, audited: int = 10_000, seconds: float = math.inf, entry_id: str = ""
    ) -> EventHistory | None:
        """Return an event's history, or None if it is not in the outbox, the undone events or a reachable stream.

        Operator actions are searched in the ``audited`` newest entries of the audit. ``seconds`` limits each search
        without an index. A direct event is found at once if you know its ``entry_id``.
        """
        undone = self._undone.of_events([event_id], payloads=True)
        record: OutboxRecord | DirectEvent | None = self._finder.by_id(event_id)
        if record is None:
            record = as_sent(undone[-1]) if undone else self._find_direct(event_id, entry_id, seconds)
        if record is None:
            return None
        entry: str | None = "present"
        waiting = 0
        if isinstance(record, OutboxRecord):
            entry = self._entry(record)
            waiting = 0 if record.status in SETTLED else self._finder.waiting_behind(record)
        elif undone:
            entry = self._entry(record)
        audit = self._audit.about(event_id, audited)
        failures = self.failures(event_id)
        deliveries = self._finder.deliveries(event_id)
        given_up = [each.consumer for each in deliveries if each.outcome in ("dead", "discarded")]
        caused, complete = self._caused(record, seconds)
        return EventHistory(
            record=record,
            entry=entry,
            waiting_behind=waiting,
            audit=audit,
            failures=failures,
            deliveries=deliveries,
            caused=caused,
            complete=complete,
            undone=undone,
            audit_complete=self._audit.reaches_back(record.created_at, audited),
            _replayed=self._finder.replayed(event_id, record.channel, given_up),
        )

    def _find_direct(self, event_id: uuid.UUID, entry_id: str, seconds: float) -> DirectEvent | None:
        """Search backwards from the time at which the entry was probably added, and then from the end."""
        given = re.match("[0-9]{1,15}", entry_id)
        near_ms = 0
        if given:
            near_ms = int(given[0]) + 1
        elif event_id.version == 7:
            # The ids that the relay makes begin with their time: 48 bits of milliseconds.
            near_ms = (event_id.int >> 80) + 20
        starts = (f"{near_ms}-0", "") if near_ms else ("",)
        with suppress(BrokerUnavailableError):
            for before in starts:
                found = self._search_streams(str(event_id), limit=sys.maxsize, before=before, seconds=seconds)
                for event in found.events:
                    if event.event_id == event_id and isinstance(event, DirectEvent):
                        return event
        return None

    def _caused(
        self, cause: OutboxRecord | DirectEvent, seconds: float
    ) -> tuple[list[OutboxRecord | DirectEvent], bool]:
        """Find the events that ``cause`` has caused.

        Search from the newest event back to the cause. If that takes too long, search right after the cause too.
        """
        id_ = str(cause.event_id)
        above = cause.id if isinstance(cause, OutboxRecord) else 0
        search = functools.partial(self._finder.search, id_, ["causation_id"], limit=_MAX_CAUSED_EVENTS, above=above)
        recorded, further = search(seconds=seconds)
        found: list[OutboxRecord | DirectEvent] = [*recorded]
        if further and above:
            found += search(below=above + SCAN_BATCH_ROWS)[0]
        at = round(cause.created_at.replace(tzinfo=UTC).timestamp() * 1000)
        complete = False
        with suppress(BrokerUnavailableError):
            direct = self._search_streams(
                id_, limit=_MAX_CAUSED_EVENTS, before="", seconds=seconds, since_ms=at - _MAX_CLOCK_SKEW_MS
            )
            found += direct.events
            if direct.further:
                soon = self._search_streams(
                    id_, limit=_MAX_CAUSED_EVENTS, before=f"{at + _EFFECT_WINDOW_MS}-0", seconds=seconds, since_ms=at
                )
                found += soon.events
            complete = not further and not direct.further
        return list({event.event_id: event for event in found if event.causation_id == id_}.values()), complete

    def _search_streams(self, text: str, *, limit: int, before: str, seconds: float, since_ms: int = 0) -> Found:
        until = time.monotonic() + seconds
        steps = search_entries(self._publisher.servers, self._shards(), text, before=before, since_ms=max(0, since_ms))
        found: list[OutboxRecord | DirectEvent] = []
        for matches, reached in steps:
            decoded = (direct_event(key, entry) for key, entry in matches)
            events = [event for event in decoded if event is not None]
            recorded = self._finder.recorded([event.event_id for event in events])
            undone = {each.event_id for each in self._undone.of_events([event.event_id for event in events])}
            for event in events:
                # Entries of different shards may have the same id. A page must not end between them.
                if len(found) >= limit and event.stream_entry_id != found[-1].stream_entry_id:
                    return Found(found, found[-1].stream_entry_id)
                if event.event_id not in recorded:
                    found.append(dataclasses.replace(event, status=UNDONE) if event.event_id in undone else event)
            if len(found) >= limit or time.monotonic() >= until:
                return Found(found, reached)
        return Found(found)

    def _entry(self, record: OutboxRecord | DirectEvent) -> str | None:
        if not record.stream_entry_id:
            return None
        entry = Witness.of(record.stream_entry_id, record.event_id)
        try:
            (found,) = Verifier(self._publisher.servers).states_by_age(record.stream_key, [entry])
        except BrokerUnavailableError:
            return "unreachable"
        return found.name.lower()
