"""The page on which operators list, add and lift blocks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from urllib.parse import urlencode

import orjson
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.hub.sql.blocks import BlockReplacedError
from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.operations.formatting import parse_number

_PAGE_SIZE = 50
_DAY = 24 * 3600
_DURATIONS = {"10 minutes": 600, "1 hour": 3600, "1 day": _DAY, "7 days": 7 * _DAY, "30 days": 30 * _DAY}
_UNTIL_LIFTED = "Until lifted"


def block_routes(site: Site) -> list[Route]:
    pages = _BlockPages(site)
    return [
        Route("/blocks", site.page(pages.list)),
        Route("/blocks/add", site.action(pages.add), methods=["POST"]),
        Route("/blocks/lift", site.action(pages.lift), methods=["POST"]),
    ]


class _BlockPages:
    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        user = request.query_params.get("user", "")
        first = parse_number(request.query_params.get("first", "")) or 0
        total, blocks = await self._site.fetch(self._site.parts.blocks.page, user or None, first, _PAGE_SIZE)
        return self._site.render(
            request, "blocks.html", viewer, blocks=blocks, total=total, user=user, first=first, page=_PAGE_SIZE,
            durations=[*_DURATIONS, _UNTIL_LIFTED], done=request.query_params.get("done"), as_json=_as_json,
        )  # fmt: skip

    async def add(self, request: Request, viewer: Viewer, form: Form) -> Response:
        duration = form.get("duration")
        if duration not in (*_DURATIONS, _UNTIL_LIFTED):
            raise HTTPException(400, "Choose how long the block lasts.")
        until = None if duration == _UNTIL_LIFTED else time.time() + _DURATIONS[duration]
        add = self._site.parts.blocks.add
        user = form.get("user")
        with _explaining_refusals():
            longer = await self._site.fetch(add, user, form.get("channel") or None, until, actor=_actor(viewer))
        query = {"done": "add"} if longer is None else {"done": "kept", "user": user}
        return RedirectResponse(f"{root(request)}/blocks?{urlencode(query)}", 303)

    async def lift(self, request: Request, viewer: Viewer, form: Form) -> Response:
        lift = self._site.parts.blocks.lift
        with _explaining_refusals():
            user = orjson.loads(form.get("user"))
            since = datetime.fromisoformat(form.get("since"))
            await self._site.fetch(lift, user, form.get("channel") or None, actor=_actor(viewer), since=since)
        return RedirectResponse(f"{root(request)}/blocks?done=lift", 303)


def _as_json(user: str) -> str:
    """Encode a user ID for the form that lifts its block. Browsers would alter line breaks in plain text."""
    return orjson.dumps(user).decode()


def _actor(viewer: Viewer) -> str:
    return f"{viewer.name} (dashboard)"


@contextmanager
def _explaining_refusals() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise HTTPException(400, f"This input is not valid: {error}.") from None
    except BlockReplacedError:
        raise HTTPException(409, "Nothing was lifted, because the block that you saw has been replaced.") from None
    except RefusedError as error:
        raise HTTPException(409, f"The block was refused: {error}.") from None
