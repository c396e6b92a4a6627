"""Infrastructure shared by all pages: access checks, concurrency-limited queries and template rendering."""

from __future__ import annotations

import fnmatch
import hashlib
import re
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from pathlib import PurePath
from typing import Any, ParamSpec, TypeVar
from urllib.parse import quote, urlencode, urlsplit

import anyio
import anyio.to_thread
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.dashboard.auth import Sessions, Viewer
from zzol_relay.dashboard.forms import Form, read_form
from zzol_relay.dashboard.jobs import Jobs
from zzol_relay.dashboard.live import Live
from zzol_relay.dashboard.menu import DeadLetterCounts
from zzol_relay.dashboard.origins import check_csrf
from zzol_relay.dashboard.stored_errors import explain_errors
from zzol_relay.dashboard.typed_text import visible
from zzol_relay.operations.diagnosis import Finding, reworded
from zzol_relay.operations.diagnosis.report import diagnose
from zzol_relay.operations.filter_words import exact_duration
from zzol_relay.operations.formatting import (
    format_capped_count,
    format_count,
    format_duration,
    format_quantity,
    format_rate,
    format_relative,
    format_size,
)
from zzol_relay.operations.operator import DashboardTools, Operator
from zzol_relay.operations.sample import Sample
from zzol_relay.version import __version__

P = ParamSpec("P")
T = TypeVar("T")

Page = Callable[[Request, Viewer], Awaitable[Response]]
Action = Callable[[Request, Viewer, Form], Awaitable[Response]]
Endpoint = Callable[[Request], Awaitable[Response]]

_MAX_CONCURRENT_QUERIES = 2
_MAX_WAITING_QUERIES = 30
_DEFAULT_TABLE_PREFIX = "zzol_"
_DEFAULT_KEY_PREFIX = "zzol"
_SHARD_TAG = re.compile(r"\{(?P<stream>[^{}]+):(?P<number>\d+)(\.\d+)?\}\Z")


class Site:
    """The state and services shared by the dashboard's pages."""

    def __init__(
        self, operator: Operator, sessions: Sessions, live: Live, *, payloads: bool, hidden_types: tuple[str, ...]
    ) -> None:
        self.operator = operator
        self.settings = operator.settings
        self.sessions = sessions
        self.live = live
        self.jobs = Jobs()
        self.shows_payloads = payloads
        self.reword: Callable[[str], str] = str
        """Replaces the ``zzol-relay`` commands in a text. Never apply it to an event's data."""
        self._hidden = hidden_types
        self._limiter: anyio.CapacityLimiter | None = None
        self._templates = Environment(
            loader=PackageLoader("zzol_relay.dashboard"), autoescape=True, undefined=StrictUndefined,
            trim_blocks=True, lstrip_blocks=True,
        )  # fmt: skip
        self._templates.filters.update(
            badge="{:,}".format,
            capped_count=format_capped_count,
            count=format_count,
            counted=format_quantity,
            exact_duration=exact_duration,
            explain_errors=explain_errors,
            shard_name=shard_name,
            seconds=format_duration,
            when=_when,
            rate=format_rate,
            size=format_size,
            text_and_sql=_text_and_sql,
            visible=visible,
        )
        self._templates.globals.update(version=__version__, assets=_assets_version())

    @property
    def parts(self) -> DashboardTools:
        return self.operator.parts

    def diagnose(self, sample: Sample) -> list[Finding]:
        return [reworded(finding, self.reword) for finding in diagnose(sample, self.settings)]

    def shows_payload(self, event_type: str | None) -> bool:
        """Return whether viewers may see the data of this event type.

        Pass None for an entry that isn't a valid event. Its data could be of any type, so it is hidden if any type is.
        """
        if event_type is None:
            return self.shows_payloads and not self._hidden
        return self.shows_payloads and not any(fnmatch.fnmatchcase(event_type, each) for each in self._hidden)

    async def fetch(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a database or Redis query on a thread. Two run at once, up to 30 wait, and the rest fail with 503."""
        self._limiter = self._limiter or anyio.CapacityLimiter(_MAX_CONCURRENT_QUERIES)
        if self._limiter.statistics().tasks_waiting >= _MAX_WAITING_QUERIES:
            raise HTTPException(503, "The dashboard is busy. Try again in a moment.")
        return await anyio.to_thread.run_sync(lambda: work(*args, **kwargs), limiter=self._limiter)

    def page(self, page: Page, *, load_header: bool = True) -> Endpoint:
        """Wrap a page in an endpoint that requires a login. With ``load_header``, it calls ``read_header`` first."""

        async def endpoint(request: Request) -> Response:
            viewer = await self.sessions.viewer(request)
            if viewer is None:
                return self._require_login(request)
            if load_header:
                await self.read_header(request)
            return await page(request, viewer)

        return endpoint

    def confirmation(self, page: Page) -> Endpoint:
        """Like ``page``, for a page that asks an admin to confirm an action."""

        async def for_admins(request: Request, viewer: Viewer) -> Response:
            _require_admin(viewer)
            return await page(request, viewer)

        return self.page(for_admins)

    async def read_header(self, request: Request, *, exact: bool = False) -> None:
        """Load the data for the page header: the dead letter counts and the active pauses."""
        request.state.pauses = await self.fetch(self.parts.pauses.list)
        request.state.dead_letters = await self.fetch(DeadLetterCounts.read, self.parts, exact=exact)

    def action(self, action: Action, *, readers: bool = False) -> Endpoint:
        """Wrap a form handler in a CSRF-protected endpoint for admins. ``readers=True`` admits read-only viewers."""

        async def endpoint(request: Request) -> Response:
            viewer = await self.sessions.viewer(request, is_acting=True)
            if viewer is None:
                return self._require_login(request)
            if not readers:
                _require_admin(viewer)
            check_csrf(request, scripts=self.sessions.has_token(request))
            return await action(request, viewer, await read_form(request))

        return endpoint

    def _require_login(self, request: Request) -> Response:
        if not self.can_log_in(request):
            raise HTTPException(401, "Log in first.")
        if request.method == "GET":
            return RedirectResponse(f"{root(request)}/login?next={quote(page_to_return_to(request))}", 303)
        text = "Your session has ended, so nothing was changed. Log in and try again."
        return self.login_form(request, page_to_return_to(request), text, 401)

    def can_log_in(self, request: Request) -> bool:
        """Return whether the request comes from a browser that the login form can help."""
        return self.sessions.access.has_login and "text/html" in request.headers.get("accept", "")

    def login_form(self, request: Request, next_path: str, error: str = "", status: int = 200, **more: Any) -> Response:
        values = {"next": next_path, "error": error, "name": "", "findings": (), "has_session": False, **more}
        return self.render(request, "login.html", None, status=status, **values)

    def render(
        self, request: Request, template: str, viewer: Viewer | None, *, status: int = 200, **values: Any
    ) -> HTMLResponse:
        html = self._templates.get_template(template).render(
            root=root(request),
            viewer=viewer,
            deployment=deployment_name(self.parts.audit.database, self.settings) if viewer else "",
            can_log_out=self.sessions.access.has_login,
            here=_path(request),
            reword=self.reword,
            pauses=getattr(request.state, "pauses", ()),
            dead_letters=getattr(request.state, "dead_letters", DeadLetterCounts()),
            **values,
        )
        return HTMLResponse(html, status)

    def fragment(self, template: str, root: str, **values: Any) -> str:
        return self._templates.get_template(template).render(root=root, **values)


def root(request: Request) -> str:
    """The path that the dashboard is mounted at, without a slash at the end."""
    return str(request.scope.get("root_path", "")).rstrip("/")


def redirect(request: Request, path: str, **query: object) -> Response:
    """Lead to another page of the dashboard, leaving out empty parameters."""
    given = urlencode({name: value for name, value in query.items() if value})
    return RedirectResponse(f"{root(request)}{path}{'?' if given else ''}{given}", 303)


def actor(viewer: Viewer) -> str:
    """Return the viewer's name for the audit log."""
    return f"{viewer.name} (dashboard)"


def _require_admin(viewer: Viewer) -> None:
    if viewer.role != "admin":
        raise HTTPException(403, "You have read-only access, so you cannot change anything.")


def page_to_return_to(request: Request) -> str:
    """Return the page to show after a login: the requested page, or the one that the submitted form came from."""
    source = urlsplit(str(request.url) if request.method == "GET" else request.headers.get("referer", ""))
    path = source.path.removeprefix(root(request))
    query = f"?{source.query}" if source.query else ""
    pages = [route.path_regex for route in request.app.routes if "GET" in getattr(route, "methods", ())]
    # The form's page may itself have been the response to a form, which a link can't reopen.
    while path and not any(page.match(path) for page in pages):
        path, query = path.rpartition("/")[0], ""
    return (path or "/") + query


def _path(request: Request) -> str:
    return request.url.path.removeprefix(root(request))


def _text_and_sql(advice: str) -> list[str]:
    """Split advice into alternating text and SQL parts, with each SQL statement on its own line."""
    parts = re.split(r"((?:GRANT [^;]+; ?)+)", advice)
    return [part.strip().replace("; GRANT ", ";\nGRANT ") for part in parts]


def _when(moment: datetime | float | None, *, exact: bool = False) -> str:
    """Render a time as ``3 min ago``, or as ``2026-01-17 09:00 (in 12 d)`` if it is over an hour away.

    ``exact`` always shows the date and time, with seconds.
    """
    if moment is None:
        return "-"
    at = moment.replace(tzinfo=UTC) if isinstance(moment, datetime) else datetime.fromtimestamp(moment, UTC)
    stamp, relative = f"{at:%Y-%m-%d %H:%M:%S}", format_relative(at)
    element = Markup('<time datetime="{0}Z" title="{0}">{1}</time>')
    if not exact and abs(at - datetime.now(UTC)) < timedelta(hours=1):
        return element.format(stamp, relative)
    aside = Markup(' <span class="quiet num">({})</span>').format(relative)
    return element.format(stamp, stamp if exact else stamp[:-3]) + aside


def _assets_version() -> str:
    """Return a hash of the static files for use in their URLs, so that browsers can cache them until they change."""
    digest = hashlib.sha256()
    for each in sorted(files("zzol_relay.dashboard").joinpath("static").iterdir(), key=lambda file: file.name):
        digest.update(each.read_bytes())
    return digest.hexdigest()[:12]


def deployment_name(database: Database, settings: Settings) -> str:
    """Return the database's name and any unusual prefixes, as in ``shop, key prefix staging``.

    The result may be empty, because an engine with a custom creator doesn't need a database name in its URL.
    """
    name = database.url.database or ""
    parts = [PurePath(name).name if database.is_sqlite else settings.schema or name]
    if settings.table_prefix != _DEFAULT_TABLE_PREFIX:
        parts.append(f"table prefix {settings.table_prefix}" if settings.table_prefix else "no table prefix")
    if settings.key_prefix != _DEFAULT_KEY_PREFIX:
        parts.append(f"key prefix {settings.key_prefix}")
    return ", ".join(filter(None, parts))


def shard_name(key: str) -> str:
    """Return ``room, shard 2`` for the key ``zzol:{room:2.50}``. A key in any other format is returned unchanged."""
    tag = _SHARD_TAG.search(key)
    return f"{tag['stream']}, shard {tag['number']}" if tag else key
