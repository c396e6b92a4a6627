"""The login page and the logout."""

from __future__ import annotations

import asyncio
import functools

from sqlalchemy.exc import SQLAlchemyError
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from zzol_relay.base.database.connections.errors import format_error, is_denied
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.masking import mask_url
from zzol_relay.dashboard.auth import REMEMBER_BROWSER_SECONDS, client_of
from zzol_relay.dashboard.forms import read_form
from zzol_relay.dashboard.origins import check_csrf, uses_https
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.dashboard.searches import SEARCH_COOKIE

_log = get_logger("zzol_relay.dashboard")

_MAX_PASSWORD_LENGTH = 1024
_NOT_STORED = (
    "This browser is logged out, but the logout couldn't be stored in the database. A copy of the session's cookie"
    " would work until it expires, or until you change the password."
)
_NOT_LOGGED_OUT = (
    "This browser may still be logged in, because the dashboard can't identify its session without the database. Log"
    " out again once the database is back, or delete this site's cookies."
)


class Login:
    """Logs viewers in and out, if the dashboard has passwords of its own."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def form(self, request: Request) -> Response:
        self._check_enabled()
        return self._site.login_form(request, local_path(request.query_params.get("next", "")))

    async def log_in(self, request: Request) -> Response:
        self._check_enabled()
        check_csrf(request, scripts=True)
        form, sessions, client = await read_form(request), self._site.sessions, client_of(request)
        next_path = local_path(form.get("next"))
        again = functools.partial(self._site.login_form, request, next_path, name=form.get("name"))
        wait = await sessions.login_delay(request)
        if wait is None:
            _log.warning("refused a login to the dashboard: too many attempts", extra={"client": client})
            refusal = again("Too many login attempts from your network. Try again soon.", 429)
            refusal.headers["Retry-After"] = "1"
            return refusal
        await asyncio.sleep(wait)
        role = sessions.access.role_of(form.get("password")[:_MAX_PASSWORD_LENGTH])
        if role is None:
            _log.warning("wrong password for the dashboard", extra={"client": client})
            return again("Wrong password.", 401)
        try:
            session = await sessions.begin(request, form.get("name"), role)
        except (SQLAlchemyError, SchemaError) as error:
            findings = self._site.diagnose(await self._site.live.latest())
            cause = mask_url(format_error(error))
            text = f"The password is right, but you can't log in until the dashboard can use its database: {cause}"
            return again(text, 503, findings=[each for each in findings if each.level == "critical"])
        response = RedirectResponse(f"{root(request)}{next_path}", 303)
        # The cookie deliberately outlives the session, so that the login rate limiter still recognizes this browser.
        response.set_cookie(
            await sessions.cookie_name(), session, max_age=REMEMBER_BROWSER_SECONDS,
            path=root(request) or "/", httponly=True, samesite="lax", secure=uses_https(request),
        )  # fmt: skip
        _log.info("login to the dashboard", extra={"client": client, "role": role})
        return response

    async def log_out(self, request: Request) -> Response:
        """End the session. This needs no login, because the session may have ended in another tab."""
        self._check_enabled()
        sessions = self._site.sessions
        check_csrf(request, scripts=sessions.has_token(request))
        response: Response = RedirectResponse(f"{root(request)}/login", 303)
        try:
            await sessions.end(request)
        except (SQLAlchemyError, SchemaError, HTTPException) as error:
            _log.warning("a logout from the dashboard was not stored", extra={"error": type(error).__name__})
            is_cleared = bool(sessions.own_cookies(request))
            text = _NOT_STORED if is_cleared else _NOT_LOGGED_OUT
            if is_denied(error):
                text += f" Grant the dashboard SELECT, INSERT and DELETE on {self._site.parts.logouts.table_name}."
            response = self._site.login_form(request, "/", text, 503, has_session=not is_cleared)
        for name in (*sessions.own_cookies(request), SEARCH_COOKIE):
            response.delete_cookie(name, path=root(request) or "/")
        return response

    def _check_enabled(self) -> None:
        if not self._site.sessions.access.has_login:
            raise HTTPException(404, "This dashboard has no login page.")


def local_path(next_path: str) -> str:
    """Return ``next_path`` if it is a local path, or else ``/``, to prevent open redirects."""
    if not next_path.startswith("/") or next_path.startswith(("//", "/\\")):
        return "/"
    return next_path if next_path.isprintable() and "\\" not in next_path else "/"
