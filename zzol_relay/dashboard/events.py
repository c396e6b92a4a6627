"""The event history and search pages."""

from __future__ import annotations

import functools
import uuid
from collections.abc import Sequence
from typing import Any, cast

from sqlalchemy import Row
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.dashboard.attempts import attempt_limits
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.failure_lists import read_advisor
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.dashboard.scheduled import with_ids
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.operations.diagnosis.disagreements import settings_among
from zzol_relay.operations.event_history import DirectEvent
from zzol_relay.operations.find import Found, unquote_id
from zzol_relay.operations.formatting import format_payload, parse_event_id
from zzol_relay.operations.sql.consumer_states import overall_status
from zzol_relay.outbox.records import OutboxRecord

_MAX_AUDIT_ENTRIES = 300
_MAX_QUERY_LENGTH = 300
_MAX_RESULTS = 25
_MAX_SEARCHED_TIMERS = 50_000
_SEARCH_SECONDS = 0.25
"""Time limit for an unindexed search, after which the page offers to continue."""
_LONG_SEARCH_SECONDS = 2.0
"""The time limit once the viewer has chosen to continue."""


class EventPages:
    """The pages for an event's history and for the search."""

    def __init__(self, site: Site) -> None:
        self._site = site

    @property
    def _dead_letters(self) -> ConsumerDeadLetterStore:
        return cast(ConsumerDeadLetterStore, self._site.parts.consumer_dead_letters.store)

    async def event(self, request: Request, viewer: Viewer) -> Response:
        event_id, parts = parse_event_id(request.path_params["id"]), self._site.parts
        entry_id = request.query_params.get("entry", "")
        read = functools.partial(parts.events.history, audited=_MAX_AUDIT_ENTRIES, entry_id=entry_id)
        history = None
        if event_id is not None:
            history = await self._site.fetch(read, event_id, seconds=_SEARCH_SECONDS)
            history = history or await self._site.fetch(read, event_id, seconds=_LONG_SEARCH_SECONDS)
            letters = [] if history else await self._site.fetch(self._dead_letters.open_of_event, event_id)
            if letters:
                return RedirectResponse(f"{root(request)}/find?q={event_id}", 303)
            timer = None if history else await self._site.fetch(parts.scheduled.get, event_id)
            if timer is not None:
                return RedirectResponse(f"{root(request)}/scheduled/events/{event_id}", 303)
        if history is None:
            if event_id is not None and (to_audit_log := await self._to_audit_log(request, event_id)):
                return to_audit_log
            raise HTTPException(404, "This event was not found. It may have been deleted after its retention period.")
        record = history.record
        before = await self._site.fetch(parts.finder.predecessor, record) if isinstance(record, OutboxRecord) else None
        shown = self._site.shows_payload(record.event_type or None)
        instances = await self._site.fetch(parts.instances)
        settings = settings_among(instances, await self._site.fetch(parts.stored_settings), self._site.settings)
        limits = attempt_limits(each.heartbeat for each in instances if not each.is_silent(settings.heartbeat_interval))
        given_up = await self._site.fetch(self._dead_letters.in_channel, record.channel, record.event_id)
        states = await self._site.fetch(parts.consumer_states, [record, before] if before else [record])
        advisor = await self._site.fetch(read_advisor, self._site)
        advice = {letter.id: await self._site.fetch(advisor.advise, letter) for letter in given_up}
        retry_notes = {
            each.id: (await self._site.fetch(advisor.outlook, parts.retries.store, "retry", [each.id])).notes
            for each in history.failures
            if each.status == "RETRYING"
        }
        return self._site.render(
            request, "event.html", viewer, states=states, status_of=overall_status, keys=_keys_of(record),
            history=history, record=record, before=before, given_up=given_up, advisor=advisor, advice=advice,
            payload=format_payload(record.payload) if shown else None, cause=parse_event_id(record.causation_id or ""),
            max_attempts=limits.get(""), policy=settings.on_dead_letter, retry_notes=retry_notes,
        )  # fmt: skip

    async def _to_audit_log(self, request: Request, event_id: uuid.UUID) -> Response | None:
        """Redirect to the operators' actions on an event that is gone, if there were any."""
        actions = await self._site.fetch(JobResults(self._site.parts.audit.database).of_event, event_id)
        return RedirectResponse(f"{root(request)}/audit?event={event_id}", 303) if actions else None

    async def find(self, request: Request, viewer: Viewer) -> Response:
        """Search recorded and direct events. The ``only`` and ``after`` parameters page through one of the two."""
        parts = self._site.parts
        wanted = unquote_id(trim(request.query_params.get("q", "")))[:_MAX_QUERY_LENGTH]
        only = request.query_params.get("only", "")
        after = request.query_params.get("after", "")
        event_id = parse_event_id(wanted)
        is_known = event_id is not None and not only and await self._site.fetch(self._has_row, event_id)
        if is_known:
            return RedirectResponse(f"{root(request)}/events/{event_id}", 303)
        found: dict[str, Found | None] = {}
        for kind, search in (("recorded", parts.events.search), ("direct", parts.events.search_direct)):
            if only in ("", "related", kind):
                seconds = _LONG_SEARCH_SECONDS if "longer" in request.query_params else _SEARCH_SECONDS
                try:
                    found[kind] = await self._site.fetch(
                        search, wanted, limit=_MAX_RESULTS, after=after, seconds=seconds
                    )
                except BrokerUnavailableError:
                    found[kind] = None
        if event_id is not None and not only:
            # A dead letter outlasts the event's row and its stream entry.
            entries = await self._site.fetch(self._dead_letters.open_of_event, event_id)
            is_gone = not entries and not any(result and result.events for result in found.values())
            if is_gone and (to_audit_log := await self._to_audit_log(request, event_id)):
                return to_audit_log
        else:
            entries = await self._site.fetch(self._site.parts.finder.dead_letters_of_entry, wanted)
        listed = [event for result in found.values() if result for event in result.events]
        timers: Sequence[Row[Any]] = ()
        has_all_timers = True
        if wanted and not only:
            entries += await self._site.fetch(parts.open_letters, wanted, limit=_MAX_RESULTS + 1)
            timers, has_all_timers = await self._site.fetch(
                parts.scheduled.search_next, wanted, among=_MAX_SEARCHED_TIMERS, limit=_MAX_RESULTS + 1
            )
        return self._site.render(
            request, "find.html", viewer, entries=entries, wanted=wanted, found=found, limit=_MAX_RESULTS,
            states=await self._site.fetch(parts.consumer_states, listed), status_of=overall_status,
            timers=with_ids(timers), has_all_timers=has_all_timers,
        )  # fmt: skip

    def _has_row(self, event_id: uuid.UUID) -> bool:
        parts = self._site.parts
        return bool(
            parts.events.find(event_id)
            or parts.undone_events.store.of_events([event_id])
            or parts.scheduled.get(event_id)
        )


def _keys_of(record: OutboxRecord | DirectEvent) -> list[str]:
    """Return the Redis keys that only this event or its channel uses when it is published. All must be strings."""
    keys = ShardKeys(record.stream_key)
    return [keys.seen(str(record.event_id)), keys.last_sequence(record.channel), keys.setback_state(record.channel)]
