"""The page that lists scheduled and recurring events."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from sqlalchemy import Row
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, actor, redirect
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.operations.formatting import format_payload, parse_event_id, parse_number
from zzol_relay.operations.recurring import NotRetiredError
from zzol_relay.operations.sql.scheduled import names_match

_PAGE_SIZE = 50


def scheduled_routes(site: Site) -> list[Route]:
    pages = _ScheduledPages(site)
    return [
        Route("/scheduled", site.page(pages.list)),
        Route("/scheduled/events/{id}", site.page(pages.show)),
        Route("/scheduled/cancel", site.action(pages.cancel), methods=["POST"]),
        Route("/scheduled/retire", site.confirmation(pages.confirm_retire)),
        Route("/scheduled/retire", site.action(pages.retire), methods=["POST"]),
    ]


class _ScheduledPages:
    """Lists scheduled events, and lets an admin cancel them individually, or retire a recurring event."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        return await self._render(request, viewer)

    async def _render(self, request: Request, viewer: Viewer, status: int = 200, error: str = "") -> Response:
        finder = self._site.parts.scheduled
        place = _place(request)
        search = place["q"]
        offset = place["from"]
        rows = await self._site.fetch(finder.search, search, offset, _PAGE_SIZE + 1)
        later = urlencode({"q": search, "from": offset + _PAGE_SIZE}) if len(rows) > _PAGE_SIZE else ""
        schedules = [] if offset else await self._site.fetch(self._site.parts.recurring.list)
        if search:
            schedules = [
                each for each in schedules if names_match(search, each.definition.channel, each.definition.type)
            ]
        canceled = parse_event_id(request.query_params.get("canceled", ""))
        retired = request.query_params.get("channel", ""), request.query_params.get("retired", "")
        return self._site.render(
            request, "scheduled.html", viewer, status=status, error=error, events=with_ids(rows[:_PAGE_SIZE]),
            schedules=schedules, q=search, offset=offset, later=later, place=urlencode(place), canceled=canceled,
            canceled_by=canceled and await self._site.fetch(finder.canceled_by, canceled), retired=retired,
            is_listed_again=all(retired) and await self._site.fetch(self._site.parts.recurring.get, *retired),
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
            place=urlencode(_place(request)),
        )  # fmt: skip

    async def cancel(self, request: Request, viewer: Viewer, form: Form) -> Response:
        event_id = parse_event_id(form.get("id"))
        if event_id is not None:
            await self._site.fetch(self._site.parts.cancel_scheduled, actor(viewer), event_id)
        return await self._no_longer_waiting(request, event_id, 409)

    async def _no_longer_waiting(self, request: Request, event_id: uuid.UUID | None, status: int) -> Response:
        """Return to the list if an operator has canceled the event, whether with this request or an earlier one."""
        if event_id is None or not await self._site.fetch(self._site.parts.scheduled.canceled_by, event_id):
            raise HTTPException(status, "This event isn't scheduled. It may have been recorded, replaced or canceled.")
        return redirect(request, "/scheduled", canceled=event_id, **_place(request))

    async def confirm_retire(self, request: Request, viewer: Viewer) -> Response:
        channel = request.query_params.get("channel", "")
        type = request.query_params.get("type", "")
        schedule = await self._site.fetch(self._site.parts.recurring.get, channel, type)
        if schedule is None:
            return redirect(request, "/scheduled", retired=type, channel=channel, **_place(request))
        place = urlencode(_place(request))
        return self._site.render(
            request, "confirm_retire.html", viewer, schedule=schedule, address=f"/scheduled/retire?{place}",
            fields={"channel": channel, "type": type}, back=f"/scheduled?{place}",
        )  # fmt: skip

    async def retire(self, request: Request, viewer: Viewer, form: Form) -> Response:
        recurring = self._site.parts.recurring
        channel = form.get("channel")
        type = form.get("type")
        try:
            await self._site.fetch(recurring.retire, channel, type, actor(viewer))
        except NotRetiredError as error:
            # If the schedule is gone, this was a repeated click.
            if await self._site.fetch(recurring.get, channel, type):
                await self._site.read_header(request)
                return await self._render(request, viewer, 409, f"Nothing was retired: {error}.")
        return redirect(request, "/scheduled", retired=type, channel=channel, **_place(request))


def with_ids(rows: Sequence[Row[Any]]) -> list[tuple[uuid.UUID, Row[Any]]]:
    return [(uuid.UUID(bytes=bytes(row.event_id)), row) for row in rows]


def _place(request: Request) -> dict[str, Any]:
    """Return the operator's place in the list: the filter and the offset."""
    values = request.query_params
    return {"q": trim(values.get("q", "")), "from": parse_number(values.get("from", "")) or 0}
