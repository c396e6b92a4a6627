"""``zzol-relay dashboard``."""

from __future__ import annotations

import signal
from typing import Annotated, Any

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.listening import http_url, listen
from zzol_relay.cli.context import make_relay, options_of
from zzol_relay.operations.sql.grants import refusal_for_grants

_LOOPBACK = ("localhost", "127.0.0.1", "::1")


def dashboard(
    context: typer.Context,
    host: Annotated[str, typer.Option(help="Address to listen on; '*' for all, IPv4 and IPv6.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on; 0 for a free one.")] = 8550,
    prefix: Annotated[
        str, typer.Option(metavar="PATH", help="Path of the dashboard behind a proxy, for example /outbox.")
    ] = "",
    no_auth: Annotated[
        bool, typer.Option("--no-auth", help="Disable login. Anyone who can connect can see and change everything.")
    ] = False,
    hide_payloads: Annotated[bool, typer.Option("--hide-payloads", help="Hide the data of all events.")] = False,
    hide_type: Annotated[
        list[str] | None,
        typer.Option(metavar="PATTERN", help="Hide the data of these event types. Repeatable."),
    ] = None,
) -> None:
    """Serve the dashboard until SIGTERM or SIGINT.

    The dashboard requires a password. Set ZZOL_DASHBOARD_PASSWORD, or set ZZOL_DASHBOARD_PASSWORD_FILE to a file that
    contains it. ZZOL_DASHBOARD_READONLY_PASSWORD grants read-only access, and ZZOL_DASHBOARD_TOKEN is for scripts. If
    other machines can reach the dashboard, put it behind a TLS proxy.
    """
    options = options_of(context)
    if prefix and not prefix.startswith("/"):
        raise typer.BadParameter("must begin with /", param_hint="--prefix")
    prefix = prefix.rstrip("/")
    options.start_logging("info")
    relay = make_relay(options.settings)
    try:
        if refusal := refusal_for_grants(process_of(relay).database, "operator"):
            raise ConfigurationError(refusal)
        # Without a login, restrict the Host header so that other websites can't read pages through DNS rebinding.
        hosts = (*_LOOPBACK, host) if no_auth else None
        app = relay.dashboard(no_auth=no_auth, payloads=not hide_payloads, hidden_types=hide_type or (), hosts=hosts)
        # Imported here because relay.dashboard() explains a missing extra.
        from zzol_relay.dashboard.app import reword_commands

        reword_commands(app, options.reword)
        _serve(under_prefix(prefix, app) if prefix else app, host, port, prefix)
    finally:
        relay.stop()


def _serve(app: Any, host: str, port: int, prefix: str) -> None:
    try:
        import uvicorn
    except ImportError:
        raise ConfigurationError(
            "the dashboard needs uvicorn: run pip install '.[dashboard]' in a clone of zzol-relay"
        ) from None
    # Imported here so that other commands don't have to load the hub.
    from zzol_relay.hub.wire.request_limits import MAX_HEAD

    config = uvicorn.Config(
        app,
        host=host,
        port=port,
        log_config=None,
        access_log=False,
        lifespan="off",
        server_header=False,
        # uvicorn's other parser, httptools, doesn't limit the size of headers.
        http="h11",
        h11_max_incomplete_event_size=MAX_HEAD,
        # The dashboard needs no WebSockets, and older uvicorn versions would import a deprecated websockets API.
        ws="none",
        limit_concurrency=200,
        # Open dashboard pages hold long-lived connections, which would otherwise delay shutdown.
        timeout_graceful_shutdown=2,
    )
    server = uvicorn.Server(config)

    def stop(*_: object) -> None:
        server.should_exit = True

    # Start listening first, so that the address works as soon as it is printed.
    with listen(host, port) as sockets:
        # uvicorn re-raises these signals after shutting down, and the default handlers could end the process before the
        # relay stops. Our handlers also catch a signal that arrives before uvicorn has installed its own.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, stop)
        print(f"{http_url(host, sockets)}{prefix}/", flush=True)
        server.run(sockets=sockets)


def under_prefix(prefix: str, app: Any) -> Any:
    """Mount ``app`` under ``prefix``, whether or not the proxy strips that prefix from requests."""

    async def prefixed(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            path = scope["path"]
            inside = path == prefix or path.startswith(f"{prefix}/")
            scope = {**scope, "root_path": prefix, "path": path if inside else prefix + path}
        await app(scope, receive, send)

    return prefixed
