"""The page on which operators pause and resume consumers and streams."""

from __future__ import annotations

from datetime import datetime
from typing import cast

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from zzol_relay.base.deployment.pauses import PauseKind
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, actor, redirect
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.operations.pauses import is_same_request

_NAMED_KINDS: tuple[PauseKind, ...] = ("consumer", "stream")


class PausePages:
    """The pause page and its actions. Forms name their subject as ``consumer:billing``, ``stream:room`` or ``all``."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def list(self, request: Request, viewer: Viewer) -> Response:
        resumed = request.query_params.get("resumed")
        changed = resumed or request.query_params.get("paused")
        if not changed:
            return await self._render(request, viewer)
        kind, name = _subject(changed)
        is_paused = await self._site.fetch(self._site.parts.pauses.get, kind, name) is not None
        what = f"the {kind} {name}" if name else "everything"
        if not is_paused:
            result = f"The pause of {what} is lifted."
        else:
            result = f"Someone has paused {what} again." if resumed else f"The pause of {what} is in effect."
        if not resumed:
            return await self._render(request, viewer, result=result)
        # This page has no buttons, because the second half of a double click on Resume may land anywhere on it.
        return self._site.render(request, "pauses.html", viewer, result=result, error="", has_buttons=False)

    async def pause(self, request: Request, viewer: Viewer, form: Form) -> Response:
        pauses = self._site.parts.pauses
        subject = _subject(form.get("subject"))
        reason = trim(form.get("reason"))
        try:
            is_new = await self._site.fetch(pauses.pause, *subject, reason=reason, actor=actor(viewer))
        except ConfigurationError as error:
            return await self._refuse(request, viewer, 400, f"Nothing was paused: {error}.", form)
        first = None if is_new else await self._site.fetch(pauses.get, *subject)
        if is_new or is_same_request(first, actor(viewer), reason):
            return redirect(request, "/pauses", paused=form.get("subject"))
        why = f"{first}. Resuming lifts it for everyone" if first else "That pause has just been lifted, so try again"
        text = f"Your pause was not stored, because there already was one. {why}."
        return await self._refuse(request, viewer, 409, text, form)

    async def resume(self, request: Request, viewer: Viewer, form: Form) -> Response:
        pauses, subject = self._site.parts.pauses, _subject(form.get("subject"))
        try:
            since = datetime.fromisoformat(form.get("since"))
        except ValueError:
            raise HTTPException(400, "The form doesn't identify the pause to lift. Reload the page.") from None
        is_lifted = await self._site.fetch(pauses.resume, *subject, actor=actor(viewer), since=since)
        if not is_lifted and (newer := await self._site.fetch(pauses.get, *subject)):
            await self._site.read_header(request)
            text = f"Nothing was resumed, because the pause that you saw has been replaced. {newer}."
            return self._site.render(
                request, "pauses.html", viewer, status=409, result="", error=text, has_buttons=False
            )
        return redirect(request, "/pauses", resumed=form.get("subject"))

    async def _refuse(self, request: Request, viewer: Viewer, status: int, error: str, form: Form) -> Response:
        await self._site.read_header(request)
        return await self._render(request, viewer, status, error, form)

    async def _render(
        self, request: Request, viewer: Viewer, status: int = 200, error: str = "", form: Form | None = None,
        result: str = "",
    ) -> Response:  # fmt: skip
        names = self._site.parts.pauses.names
        subjects = {
            f"{kind}:{name}": f"{kind.capitalize()} {name}"
            for kind in _NAMED_KINDS
            for name in await self._site.fetch(names, kind)
        }
        return self._site.render(
            request, "pauses.html", viewer, status=status, subjects=subjects | {"all": "Everything"}, result=result,
            error=error, has_buttons=viewer.role == "admin", form=form or Form([]),
        )  # fmt: skip


def _subject(text: str) -> tuple[PauseKind, str]:
    kind, _, name = text.partition(":")
    # The cast is safe because ``Pauses`` rejects unknown kinds.
    return cast(PauseKind, kind), name
