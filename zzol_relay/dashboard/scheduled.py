"""The page that lists scheduled and recurring events."""

from __future__ import annotations

import uuid
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.operations.formatting import parse_event_id, parse_number
from zzol_relay.operations.recurring import NotRetiredError

_PAGE_SIZE = 50


class ScheduledPages:
    """Lists scheduled events, and lets an admin cancel them individually, or retire a recurring event."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        search = request.query_params.get("q", "").strip()
        offset = parse_number(request.query_params.get("from", "")) or 0
        rows = await self._site.fetch(self._site.parts.scheduled.waiting, search, offset, _PAGE_SIZE + 1)
        events = [(str(uuid.UUID(bytes=bytes(row.event_id))), row) for row in rows[:_PAGE_SIZE]]
        later = urlencode({"q": search, "from": offset + _PAGE_SIZE}) if len(rows) > _PAGE_SIZE else ""
        schedules = [] if offset else await self._site.fetch(self._site.parts.recurring.list)
        if search:
            schedules = [each for each in schedules if search in (each.definition.channel, each.definition.type)]
        return self._site.render(
            request, "scheduled.html", viewer, events=events, schedules=schedules, q=search, offset=offset, later=later
        )

    async def cancel(self, request: Request, viewer: Viewer, form: Form) -> Response:
        cancel, event_id = self._site.parts.scheduled.cancel_as, parse_event_id(form.get("id"))
        if event_id is None or not await self._site.fetch(cancel, f"{viewer.name} (dashboard)", event_id):
            raise HTTPException(409, "This event is no longer scheduled. It has already been recorded or canceled.")
        return RedirectResponse(f"{root(request)}/scheduled", 303)

    async def retire(self, request: Request, viewer: Viewer, form: Form) -> Response:
        retire = self._site.parts.recurring.retire
        try:
            await self._site.fetch(retire, form.get("channel"), form.get("type"), f"{viewer.name} (dashboard)")
        except NotRetiredError as error:
            raise HTTPException(409, f"Nothing was retired: {error}.") from None
        return RedirectResponse(f"{root(request)}/scheduled", 303)
