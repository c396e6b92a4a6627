"""The login page and the logout."""

from __future__ import annotations

import asyncio

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from zzol_relay.base.log import get_logger
from zzol_relay.dashboard.auth import REMEMBER_BROWSER_SECONDS, Viewer, client_of
from zzol_relay.dashboard.forms import Form, read_form
from zzol_relay.dashboard.origins import check_csrf
from zzol_relay.dashboard.pages import Site, root

_log = get_logger("zzol_relay.dashboard")

_MAX_PASSWORD_LENGTH = 1024


class Login:
    """Logs viewers in and out, if the dashboard has passwords of its own."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def form(self, request: Request) -> Response:
        self._check_enabled()
        return self._render(request, local_path(request.query_params.get("next", "")))

    async def log_in(self, request: Request) -> Response:
        self._check_enabled()
        check_csrf(request, scripts=True)
        form, sessions, client = await read_form(request), self._site.sessions, client_of(request)
        next_path = local_path(form.get("next"))
        wait = await sessions.login_delay(request)
        if wait is None:
            _log.warning("refused a login to the dashboard: too many attempts", extra={"client": client})
            refusal = self._render(
                request, next_path, "Too many login attempts from your network. Try again soon.", 429
            )
            refusal.headers["Retry-After"] = "1"
            return refusal
        await asyncio.sleep(wait)
        role = sessions.access.role_of(form.get("password")[:_MAX_PASSWORD_LENGTH])
        if role is None:
            _log.warning("wrong password for the dashboard", extra={"client": client})
            return self._render(request, next_path, "Wrong password.", 401)
        response = RedirectResponse(f"{root(request)}{next_path}", 303)
        session = await sessions.begin(form.get("name"), role)
        # The cookie deliberately outlives the session, so that the login rate limiter still recognizes this browser.
        response.set_cookie(
            await sessions.cookie_name(), session, max_age=REMEMBER_BROWSER_SECONDS,
            path=root(request) or "/", httponly=True, samesite="lax", secure=_uses_https(request),
        )  # fmt: skip
        _log.info("login to the dashboard", extra={"client": client, "role": role})
        return response

    async def log_out(self, request: Request, viewer: Viewer, form: Form) -> Response:
        await self._site.sessions.end(request)
        response = RedirectResponse(f"{root(request)}/login", 303)
        if self._site.sessions.access.has_login:
            response.delete_cookie(await self._site.sessions.cookie_name(), path=root(request) or "/")
        return response

    def _check_enabled(self) -> None:
        if not self._site.sessions.access.has_login:
            raise HTTPException(404, "This dashboard has no login page.")

    def _render(self, request: Request, next_path: str, error: str = "", status: int = 200) -> Response:
        return self._site.render(request, "login.html", None, status=status, next=next_path, error=error)


def _uses_https(request: Request) -> bool:
    """Return whether the client sent this form over TLS, either to this server or to a proxy.

    This reads the proxy headers directly, because by default uvicorn ignores them if the proxy is on another host. They
    don't have to be trustworthy: a client that forges them only restricts its own cookie.
    """
    headers = request.headers
    # Each proxy on the way may add its own scheme. The first one is the client's.
    forwarded_scheme = headers.get("x-forwarded-proto", "").partition(",")[0].strip()
    is_from_https_page = "sec-fetch-site" in headers and headers.get("origin", "").startswith("https://")
    return request.url.scheme == "https" or forwarded_scheme == "https" or is_from_https_page


def local_path(next_path: str) -> str:
    """Return ``next_path`` if it is a local path, or else ``/``, to prevent open redirects."""
    if not next_path.startswith("/") or next_path.startswith(("//", "/\\")):
        return "/"
    return next_path if next_path.isprintable() and "\\" not in next_path else "/"
