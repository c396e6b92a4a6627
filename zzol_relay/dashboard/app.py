"""The dashboard's ASGI application: routes, middleware and error pages."""

from __future__ import annotations

from collections.abc import Callable, Collection

from sqlalchemy.exc import SQLAlchemyError
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from zzol_relay.base.config.parsing.times import Duration, to_seconds
from zzol_relay.base.config.parsing.values import as_strings
from zzol_relay.base.database.connections.errors import format_error, is_denied, is_outage
from zzol_relay.base.errors import BrokerError, ConfigurationError, InvalidEventError, PausedError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.dashboard.audit import AuditPage
from zzol_relay.dashboard.auth import Access, AuthRefusedError, Sessions
from zzol_relay.dashboard.blocks import block_routes
from zzol_relay.dashboard.clients import client_routes
from zzol_relay.dashboard.confirmations import confirmation_routes
from zzol_relay.dashboard.events import EventPages
from zzol_relay.dashboard.failure_lists import failure_routes
from zzol_relay.dashboard.headers import ErrorFallback, HeadCheck, HostCheck, SecurityHeaders
from zzol_relay.dashboard.history import HistoryPage
from zzol_relay.dashboard.job_pages import job_routes
from zzol_relay.dashboard.live import Live
from zzol_relay.dashboard.login import Login
from zzol_relay.dashboard.logouts import Logouts
from zzol_relay.dashboard.overview import OverviewPages
from zzol_relay.dashboard.pages import Site, page_to_return_to
from zzol_relay.dashboard.pauses import PausePages
from zzol_relay.dashboard.scheduled import scheduled_routes
from zzol_relay.operations.operator import Operator
from zzol_relay.operations.sampler import Sampler

_log = get_logger("zzol_relay.dashboard")


class _Static(StaticFiles):
    """Serves static files as immutable, which is safe because their URLs include a content hash."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        if response.status_code == 200:
            response.headers["Cache-Control"] = "public, max-age=31536000, immutable"
        return response


def make_dashboard(
    operator: Operator,
    access: Access,
    *,
    payloads: bool = True,
    hidden_types: Collection[str] = (),
    session_lifetime: Duration = 8 * 3600.0,
    hosts: Collection[str] | None = None,
) -> Starlette:
    """Create the dashboard. You can serve it with any ASGI server, under any path.

    Pass ``payloads=False`` to hide all event data, or list patterns such as ``payment.*`` in ``hidden_types`` to hide
    the data of those event types. ``session_lifetime`` limits a login. ``hosts`` lists the allowed host names; None
    allows any host.
    """
    lifetime = to_seconds("session_lifetime", session_lifetime)
    logouts = Logouts(
        lambda: operator.parts.logouts, lambda *args, **kwargs: site.fetch(*args, **kwargs), lifetime=lifetime
    )
    sessions = Sessions(
        access, logouts, lifetime=lifetime, secret=lambda: site.fetch(operator.parts.secret, "dashboard")
    )
    live = Live(Sampler(operator, hour=True).sample)
    site = Site(operator, sessions, live, payloads=payloads, hidden_types=_hidden_patterns(hidden_types))
    login, overview, events, pauses = Login(site), OverviewPages(site), EventPages(site), PausePages(site)

    async def failed(request: Request, error: Exception) -> Response:
        if isinstance(error, AuthRefusedError):
            return _refusal_response(error.refusal)
        status, text = _explain(error)
        try:
            viewer = await sessions.viewer(request)
        except AuthRefusedError as refused:
            return _refusal_response(refused.refusal)
        except (SQLAlchemyError, SchemaError):
            if site.can_log_in(request):
                text = "The dashboard can't check your session without its database. Enter the password to see why."
                return site.login_form(request, page_to_return_to(request), text, 503, has_session=True)
            viewer = None
        return site.render(request, "error.html", viewer, status=status, error=site.reword(text))

    def crashed(scope: Scope) -> Response:
        text = "The dashboard hit an unexpected error. See its log for details."
        return site.render(Request(scope), "error.html", None, status=500, error=text)

    routes = [
        Route("/login", login.form, methods=["GET"]),
        Route("/login", login.log_in, methods=["POST"]),
        Route("/logout", login.log_out, methods=["POST"]),
        # These pages must work without the database, so they skip the pause banner and list pauses as findings.
        Route("/", site.page(overview.overview, load_header=False)),
        Route("/live", site.page(overview.updates, load_header=False)),
        Route("/state.json", site.page(overview.state, load_header=False)),
        Route("/loss", site.page(overview.loss)),
        Route("/loss/dismiss", site.action(overview.dismiss_loss), methods=["POST"]),
        *failure_routes(site),
        *confirmation_routes(site),
        *job_routes(site),
        Route("/pauses", site.page(pauses.list)),
        Route("/pauses/pause", site.action(pauses.pause), methods=["POST"]),
        Route("/pauses/resume", site.action(pauses.resume), methods=["POST"]),
        *client_routes(site),
        *block_routes(site),
        Route("/events/{id}", site.page(events.event)),
        Route("/find", site.page(events.find)),
        Route("/history", site.page(HistoryPage(site).show)),
        Route("/audit", site.page(AuditPage(site).show)),
        *scheduled_routes(site),
        Mount("/static", _Static(packages=[("zzol_relay.dashboard", "static")])),
    ]
    errors = (HTTPException, SQLAlchemyError, SchemaError, ConfigurationError, InvalidEventError, BrokerError)
    host_names = None if hosts is None else frozenset(each.lower() for each in as_strings(hosts))
    app = Starlette(
        routes=routes,
        middleware=[
            Middleware(SecurityHeaders),
            Middleware(HeadCheck),
            Middleware(HostCheck, hosts=host_names),
            Middleware(RestorePrefix),
            Middleware(ErrorFallback, respond=crashed),
        ],
        exception_handlers=dict.fromkeys((AuthRefusedError, *errors), failed),
    )
    app.state.live = live
    app.state.site = site
    return app


def reword_commands(app: ASGIApp, reword: Callable[[str], str]) -> None:
    """Make a dashboard pass its advice through ``reword``, so that it suggests a framework's own commands."""
    assert isinstance(app, Starlette)
    app.state.site.reword = reword


def _hidden_patterns(hidden_types: Collection[str]) -> tuple[str, ...]:
    if isinstance(hidden_types, str):
        raise ConfigurationError(f"hidden_types must be a list; write hidden_types=[{hidden_types!r}]")
    return tuple(hidden_types)


def _refusal_response(refusal: HTTPException) -> Response:
    """Build the response that the application's authenticator asked for, without any dashboard content."""
    if refusal.status_code in (204, 205, 304):
        # HTTP doesn't allow a body with these status codes.
        return Response(None, refusal.status_code, refusal.headers)
    # FastAPI allows any JSON value as the detail.
    detail: object = refusal.detail
    if isinstance(detail, str):
        return PlainTextResponse(detail, refusal.status_code, refusal.headers)
    return JSONResponse({"detail": detail}, refusal.status_code, refusal.headers)


def _explain(error: Exception) -> tuple[int, str]:
    match error:
        case HTTPException(status_code=404, detail="Not Found"):
            return 404, "There is no such page."
        case HTTPException():
            return error.status_code, error.detail
        case SchemaError():
            return 503, f"The relay's tables are incompatible with this release: {error}."
        case ConfigurationError() | InvalidEventError():
            return 400, f"This input is not valid: {error}."
        case PausedError():
            return 409, f"{error}."
        case BrokerError():
            return 503, f"This page needs Redis. {error}"
        case SQLAlchemyError() if is_denied(error):
            return 500, (
                f"The dashboard's database user lacks a privilege: {format_error(error)}. To list the missing grants,"
                " run 'zzol-relay check --role operator'."
            )
        case SQLAlchemyError() if not is_outage(error):
            _log.error("the database refused a query of the dashboard", exc_info=error)
            return 500, f"The database rejected a query ({type(error).__name__}). See the dashboard's log for details."
        case _:
            _log.warning("the database did not answer the dashboard", extra={"error": type(error).__name__})
            # An outage can also be a refused login or a read-only server, so leave the advice to the findings.
            return 503, (
                "The database is unavailable or refused the dashboard's login. To see the cause and what to do, open"
                " the overview or run 'zzol-relay status'."
            )


class RestorePrefix:
    """Makes ``path`` begin with ``root_path``, which Starlette's routing needs below a mount.

    With ``FastAPI(root_path="/api")`` and a mount at ``/outbox``, a request arrives with the root path ``/api/outbox``
    but the path ``/outbox/login``. This changes the path to ``/api/outbox/login``.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope = _with_prefix(scope)
        await self._app(scope, receive, send)


def _with_prefix(scope: Scope) -> Scope:
    path = scope["path"]
    root_path = scope.get("root_path", "")
    prefix = scope.get("app_root_path", root_path)
    mount_path = root_path.removeprefix(prefix)
    if _is_under(path, root_path) or not _is_under(path, mount_path):
        return scope
    # With root_path="/", links would begin with //outbox, which a browser reads as a host name.
    prefix = prefix.rstrip("/")
    return {**scope, "root_path": prefix + mount_path, "path": prefix + path}


def _is_under(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(f"{prefix}/")
