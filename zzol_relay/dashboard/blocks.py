"""The page on which operators list, add and lift blocks."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode

import orjson
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, actor, redirect
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.hub.sql.blocks import BlockReplacedError
from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.operations.blocks import Block
from zzol_relay.operations.formatting import parse_number

_PAGE_SIZE = 50
_DAY = 24 * 3600
_DURATIONS = {"10 minutes": 600, "1 hour": 3600, "1 day": _DAY, "7 days": 7 * _DAY, "30 days": 30 * _DAY}
_UNTIL_LIFTED = "Until lifted"


def block_routes(site: Site) -> list[Route]:
    pages = _BlockPages(site)
    return [
        Route("/blocks", site.page(pages.list)),
        Route("/blocks/add", site.confirmation(pages.confirm_add)),
        Route("/blocks/add", site.action(pages.add), methods=["POST"]),
        Route("/blocks/lift", site.confirmation(pages.confirm_lift)),
        Route("/blocks/lift", site.action(pages.lift), methods=["POST"]),
    ]


class _Choice(NamedTuple):
    """A user whom the operator may mean, and that user's current block."""

    user: str
    block: Block | None
    block_stays: bool


class _BlockPages:
    """After an action, the list's URL has ``done``, ``target`` and ``channel``, from which it works out the result."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        return await self._render(request, viewer, request.query_params)

    async def confirm_add(self, request: Request, viewer: Viewer) -> Response:
        site = self._site
        values = request.query_params
        typed = values.get("target", "")
        channel = trim(values.get("channel", ""))
        try:
            until = _end_of(values.get("duration", ""))
            await site.fetch(site.parts.blocks.check, trim(typed), channel or None)
        except ValueError as error:
            return await self._render(request, viewer, values, 400, f"Nobody was blocked: {error}.")
        choices = []
        for user in _spellings(typed):
            block = await site.fetch(site.parts.blocks.get, user, channel)
            stays = block is not None and (block.until is None or block.until.timestamp() > (until or math.inf))
            choices.append(_Choice(user, block, stays))
        return site.render(
            request, "confirm_block.html", viewer, choices=choices, address="/blocks/add",
            fields={"channel": channel, "duration": values["duration"]}, back=f"/blocks?{urlencode(values)}",
        )  # fmt: skip

    async def add(self, request: Request, viewer: Viewer, form: Form) -> Response:
        # The confirmation has settled the user's exact ID.
        user = form.get("user")
        channel = trim(form.get("channel"))
        duration = form.get("duration")
        add = self._site.parts.blocks.add
        try:
            longer = await self._site.fetch(add, user, channel or None, _end_of(duration), actor=actor(viewer))
        except (ValueError, RefusedError) as error:
            await self._site.read_header(request)
            typed = {"target": user, "channel": channel, "duration": duration}
            status = 409 if isinstance(error, RefusedError) else 400
            return await self._render(request, viewer, typed, status, f"Nobody was blocked: {error}.")
        return redirect(request, "/blocks", done="kept" if longer else "add", target=user, channel=channel)

    async def confirm_lift(self, request: Request, viewer: Viewer) -> Response:
        user = request.query_params.get("target", "")
        channel = request.query_params.get("channel", "")
        block = await self._site.fetch(self._site.parts.blocks.get, user, channel)
        if block is None:
            return redirect(request, "/blocks", done="lift", target=user, channel=channel, **_place(request))
        place = urlencode(_place(request))
        # Browsers would alter line breaks in a user ID that isn't encoded.
        fields = {"user": orjson.dumps(user).decode(), "channel": channel, "since": block.since.isoformat()}
        return self._site.render(
            request, "confirm_lift.html", viewer, block=block, address=f"/blocks/lift?{place}", fields=fields,
            back=f"/blocks?{place}", remaining=await self._site.fetch(self._site.parts.blocks.remaining, user, channel),
        )  # fmt: skip

    async def lift(self, request: Request, viewer: Viewer, form: Form) -> Response:
        lift = self._site.parts.blocks.lift
        channel = form.get("channel")
        try:
            user = orjson.loads(form.get("user"))
            since = datetime.fromisoformat(form.get("since"))
            await self._site.fetch(lift, user, channel or None, actor=actor(viewer), since=since)
        except ValueError:
            raise HTTPException(400, "The form doesn't identify the block to lift. Reload the page.") from None
        except BlockReplacedError:
            await self._site.read_header(request)
            error = "Nothing was lifted, because the block that you saw has been replaced."
            return await self._render(request, viewer, {"user": str(user)}, 409, error)
        return redirect(request, "/blocks", done="lift", target=user, channel=channel, **_place(request))

    async def _render(
        self, request: Request, viewer: Viewer, values: Mapping[str, str], status: int = 200, error: str = ""
    ) -> Response:
        site = self._site
        blocks = site.parts.blocks
        wanted = values.get("user", "")
        first = parse_number(values.get("first", "")) or 0
        if trim(wanted):
            pages = [await site.fetch(blocks.page, user, 0, first + _PAGE_SIZE) for user in _spellings(wanted)]
            total = sum(count for count, _ in pages)
            listed = [block for _, page in pages for block in page][first : first + _PAGE_SIZE]
        else:
            wanted = ""
            total, listed = await site.fetch(blocks.page, None, first, _PAGE_SIZE)
        target = values.get("target", "")
        channel = values.get("channel", "")
        done = target and values.get("done")
        return site.render(
            request, "blocks.html", viewer, status=status, error=error, blocks=listed, total=total, user=wanted,
            first=first, page=_PAGE_SIZE, durations=[*_DURATIONS, _UNTIL_LIFTED], typed={} if done else values,
            done=done, target=target, channel=channel, block=done and await site.fetch(blocks.get, target, channel),
            remaining=await site.fetch(blocks.remaining, target, channel) if done == "lift" else "",
        )  # fmt: skip


def _spellings(typed: str) -> list[str]:
    """Return the user IDs that an operator may mean. A space is usually a typo, but it can also mark an impostor."""
    return list(dict.fromkeys([trim(typed), typed]))


def _end_of(duration: str) -> float | None:
    if duration not in (*_DURATIONS, _UNTIL_LIFTED):
        raise ValueError("choose how long the block lasts")
    return None if duration == _UNTIL_LIFTED else time.time() + _DURATIONS[duration]


def _place(request: Request) -> dict[str, Any]:
    """Return the operator's place in the list: the filter and the offset."""
    return {name: request.query_params.get(name, "") for name in ("user", "first")}
