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

from zzol_relay.base.config.parsing.times import Duration, to_timeout
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.database.row_status import SETTLED
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.operations.event_history import DirectEvent, EventHistory, as_sent, direct_event
from zzol_relay.operations.formatting import parse_event_id
from zzol_relay.operations.redis.search_entries import search_entries
from zzol_relay.operations.results import Retry
from zzol_relay.operations.sql.find_events import SCAN_BATCH_ROWS, EventFinder
from zzol_relay.operations.sql.retries import RetryStore
from zzol_relay.operations.sql.undone import UNDONE, UndoneEventStore
from zzol_relay.outbox.records import OutboxRecord
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.recovery.losses.redis.verification import Verifier
from zzol_relay.recovery.losses.shard_state import Witness

_MAX_ROW_ID = 10**17
"""An upper bound on outbox row IDs."""
_MAX_CAUSED_EVENTS = 50
_MAX_CLOCK_SKEW_MS = 60_000
"""How far the Redis clock may lag behind the database clock."""
_EFFECT_WINDOW_MS = 1000
"""Most follow-up events are published within this time of the event that caused them."""


def unquote_id(text: str) -> str:
    """Remove the quotes and punctuation around an event ID that was copied from JSON or a log. Keep any other text."""
    bare = text.strip(" \t\"'`\u2018\u2019\u201c\u201d,;.()[]<>")
    return bare if parse_event_id(bare) else text


@dataclasses.dataclass(frozen=True, slots=True)
class Found:
    """A page of search results, newest first and without payloads.

    If ``further`` isn't empty, there may be more results. Pass it as ``after`` to continue the search.
    """

    events: list[OutboxRecord | DirectEvent]
    further: str = ""


class Events:
    """Looks up events and their history. Available as ``relay.events``.

    Recorded events can be found during the outbox's retention period (24 hours by default), and direct events for as
    long as they remain in their stream.
    """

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

    def search(self, text: str = "", *, limit: int = 100, after: str = "", seconds: Duration = math.inf) -> Found:
        """Search recorded events by channel (``room:ABCD``), key (``ABCD``), type, correlation ID or causation ID.

        If ``text`` is empty, return the newest events. Only channels and keys are indexed. To match the other fields,
        the search scans the table until it has found ``limit`` events or ``seconds`` have elapsed.
        """
        seconds = to_timeout("seconds", seconds)
        if limit == 0:
            return Found([])
        # The indexed channel lookup can reach much older rows than the table scan, so each needs its own cursor.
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

    def search_direct(
        self, text: str = "", *, limit: int = 100, after: str = "", seconds: Duration = math.inf
    ) -> Found:
        """Search the Redis streams for direct events. The parameters are the same as for ``search``.

        Raises ``BrokerUnavailableError`` if Redis is unavailable.
        """
        if limit <= 0:
            return Found([])
        is_entry_id = re.fullmatch("[1-9][0-9]{0,17}-[0-9]{1,18}", after)
        before = after if is_entry_id else ""
        return self._search_streams(text, limit=limit, before=before, seconds=to_timeout("seconds", seconds))

    def find(self, event_id: uuid.UUID) -> OutboxRecord | None:
        """Return the event's row, or None if the outbox does not have it."""
        return self._finder.by_id(event_id)

    def of_channel(self, channel: str, *, limit: int = 100) -> list[OutboxRecord]:
        """List a channel's newest ``limit`` events, in order. Raises ``InvalidEventError`` for an invalid channel."""
        validate_channel(channel)
        return self._finder.by_channel(channel, limit=limit)

    def of_correlation(self, correlation_id: str, *, limit: int = 100) -> list[OutboxRecord]:
        """List the newest ``limit`` events with the given correlation ID, oldest first.

        Correlation IDs aren't indexed, so this may scan the whole table.
        """
        found, _ = self._finder.search(correlation_id, ["correlation_id"], limit=limit, payloads=True)
        return found[::-1]

    def waiting_behind(self, event_id: uuid.UUID) -> int:
        """Count the later events of the same channel that are not published yet, up to 100,000."""
        record = self._finder.by_id(event_id)
        return 0 if record is None else self._finder.waiting_behind(record)

    def failures(self, event_id: uuid.UUID) -> list[Retry]:
        """List the poller's and each consumer's failed attempts to process an event, with their tracebacks."""
        return self._retries.of_event(event_id)

    def history(
        self, event_id: uuid.UUID, *, audited: int = 10_000, seconds: Duration = math.inf, entry_id: str = ""
    ) -> EventHistory | None:
        """Return an event's history, or None if it isn't in the outbox, the undone events or a reachable stream.

        Only the newest ``audited`` entries in the audit log are searched for operator actions. ``seconds`` is the time
        limit for each unindexed search. If you know a direct event's ``entry_id``, pass it to speed up the lookup.
        """
        seconds = to_timeout("seconds", seconds)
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
        audit = self._audit.entries_for_event(event_id, audited)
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
            audit_complete=self._audit.covers_since(record.created_at, audited),
            _replayed=self._finder.replayed(event_id, record.channel, given_up),
        )

    def _find_direct(self, event_id: uuid.UUID, entry_id: str, seconds: float) -> DirectEvent | None:
        """Search backward for a direct event, first from its likely timestamp and then from the newest entry."""
        given = re.match("[0-9]{1,15}", entry_id)
        near_ms = 0
        if given:
            near_ms = int(given[0]) + 1
        elif event_id.version == 7:
            # The relay generates UUIDv7 IDs, whose first 48 bits are a timestamp in milliseconds.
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
        """Return the events caused by ``cause``, and whether the search was complete.

        Search backward from the newest event. If that stops early, also search just after the cause, where
        most of its effects are.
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
                # Entries in different shards can share an ID. The cursor is an entry ID, so ending a page between them
                # would skip some.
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
