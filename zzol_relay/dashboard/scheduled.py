"""The page that lists scheduled and recurring events."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from sqlalchemy import Row
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.operations.formatting import format_payload, parse_event_id, parse_number
from zzol_relay.operations.recurring import NotRetiredError
from zzol_relay.operations.sql.scheduled import names_match
from zzol_relay.outbox.recurring.schedule import label_of

_PAGE_SIZE = 50


class ScheduledPages:
    """Lists scheduled events, and lets an admin cancel them individually, or retire a recurring event."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        finder = self._site.parts.scheduled
        search, offset = _place(request)
        rows = await self._site.fetch(finder.search, search, offset, _PAGE_SIZE + 1)
        later = urlencode({"q": search, "from": offset + _PAGE_SIZE}) if len(rows) > _PAGE_SIZE else ""
        schedules = [] if offset else await self._site.fetch(self._site.parts.recurring.list)
        if search:
            schedules = [
                each for each in schedules if names_match(search, each.definition.channel, each.definition.type)
            ]
        canceled = parse_event_id(request.query_params.get("canceled", ""))
        return self._site.render(
            request, "scheduled.html", viewer, events=with_ids(rows[:_PAGE_SIZE]), schedules=schedules, q=search,
            offset=offset, later=later, place=_place_query(request), canceled=canceled,
            canceled_by=canceled and await self._site.fetch(finder.canceled_by, canceled),
        )  # fmt: skip

    async def show(self, request: Request, viewer: Viewer) -> Response:
        """Show one event with its payload, so that an operator can tell similar timers apart before canceling one."""
        event_id = parse_event_id(request.path_params["id"])
        event = None if event_id is None else await self._site.fetch(self._site.parts.scheduled.get, event_id)
        if event is None:
            return await self._no_longer_waiting(request, event_id, 404)
        payload = format_payload(bytes(event.payload)) if self._site.shows_payload(event.event_type) else None
        return self._site.render(
            request, "scheduled_event.html", viewer, id=event_id, event=event, payload=payload,
            place=_place_query(request),
        )  # fmt: skip

    async def cancel(self, request: Request, viewer: Viewer, form: Form) -> Response:
        event_id = parse_event_id(form.get("id"))
        if event_id is not None:
            await self._site.fetch(self._site.parts.cancel_scheduled, f"{viewer.name} (dashboard)", event_id)
        return await self._no_longer_waiting(request, event_id, 409)

    async def _no_longer_waiting(self, request: Request, event_id: uuid.UUID | None, status: int) -> Response:
        """Return to the list if an operator has canceled the event, whether with this request or an earlier one."""
        if event_id is None or not await self._site.fetch(self._site.parts.scheduled.canceled_by, event_id):
            raise HTTPException(status, "This event isn't scheduled. It may have been recorded, replaced or canceled.")
        return RedirectResponse(f"{root(request)}/scheduled?{_place_query(request)}&canceled={event_id}", 303)

    async def retire(self, request: Request, viewer: Viewer, form: Form) -> Response:
        recurring, label = self._site.parts.recurring, label_of(form.get("channel"), form.get("type"))
        try:
            await self._site.fetch(
                recurring.retire, form.get("channel"), form.get("type"), f"{viewer.name} (dashboard)"
            )
        except NotRetiredError as error:
            # If the schedule is gone, this was a repeated click.
            if any(each.label == label for each in await self._site.fetch(recurring.list)):
                raise HTTPException(409, f"Nothing was retired: {error}.") from None
        return RedirectResponse(f"{root(request)}/scheduled?{_place_query(request)}", 303)


def with_ids(rows: Sequence[Row[Any]]) -> list[tuple[uuid.UUID, Row[Any]]]:
    return [(uuid.UUID(bytes=bytes(row.event_id)), row) for row in rows]


def _place(request: Request) -> tuple[str, int]:
    """Return the operator's place in the list: the filter and the offset."""
    return request.query_params.get("q", "").strip(), parse_number(request.query_params.get("from", "")) or 0


def _place_query(request: Request) -> str:
    search, offset = _place(request)
    return urlencode({"q": search, "from": offset})
