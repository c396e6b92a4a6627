"""``zzol-relay serve``."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Annotated, Any

import typer

from zzol_relay.base.config.settings import server_variables
from zzol_relay.base.config.settings_file import SERVER_KEYS, load_settings, read_file, require_variables
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.cli.context import options_of

_OPEN_STREAM: dict[str, Any] = {"subscribe": "user", "publish": "user"}


def serve(
    context: typer.Context,
    path: Annotated[
        Path | None, typer.Option("--config", "-c", metavar="FILE", help="TOML configuration file.")
    ] = None,
    dev: Annotated[bool, typer.Option("--dev", help="Try it out, with a private database and Redis.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Only check the setup. Changes nothing.")] = False,
    migrate: Annotated[bool, typer.Option("--migrate", help="First create or update tables and procedures.")] = False,
    host: Annotated[str | None, typer.Option(help="Address to listen on; '*' for all. Default: 127.0.0.1.")] = None,
    port: Annotated[int | None, typer.Option(help="Port to listen on; 0 for a free one. Default: 8000.")] = None,
    stream: Annotated[list[str] | None, typer.Option(metavar="NAME", help="Add a stream. Repeatable.")] = None,
    origin: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="An allowed browser origin. Repeatable.")
    ] = None,
    api_key: Annotated[str | None, typer.Option(help="HTTP API key. ZZOL_API_KEY is safer.")] = None,
    token_key: Annotated[str | None, typer.Option(help="Token signing secret. ZZOL_TOKEN_KEY is safer.")] = None,
) -> None:
    """Run the standalone server for a backend in any language. Stops on SIGTERM or SIGINT.

    Your backend records events with CALL zzol_record(channel, type, json), or publishes them through /api/publish.
    Clients connect to /connection/websocket. To try it out, run: zzol-relay serve --dev
    """
    # Imported here because these modules load the hub, which would slow down other commands.
    from zzol_relay.cli import serve_checks
    from zzol_relay.server import schema
    from zzol_relay.server.config import load_config

    try:
        from zzol_relay.server.dev import private_servers
        from zzol_relay.server.run import run
    except ModuleNotFoundError as error:
        if error.name == "resource":
            raise ConfigurationError("the server needs Linux or another POSIX system; on Windows, use WSL") from None
        raise ConfigurationError(f"the server needs {error.name}: install zzol-relay with its extra [serve]") from None
    options = options_of(context)
    options.start_logging("warning")
    if check and migrate:
        raise typer.BadParameter("does not work with --check", param_hint="--migrate")
    if dev and options.given & {"database_url", "redis_url"}:
        raise typer.BadParameter(
            "starts its own database and Redis; to use your own servers, pass --migrate instead", param_hint="--dev"
        )
    file = options.file if path is None else read_file(path)
    given = {name: getattr(options.settings, name) for name in options.given}
    defaults = {"http_transports": True} if dev else {}
    settings = load_settings({**defaults, **file}, given | _given(api_key=api_key, token_key=token_key))
    values = {"presence": dev, **file, **server_variables(os.environ), **_given(host=host, port=port, origins=origin)}
    require_variables([values.get(name) for name in SERVER_KEYS])
    names = stream or []
    more = {name: _OPEN_STREAM if dev else {} for name in names}
    config = load_config(values, {"room": _OPEN_STREAM | {"durable": True, "ephemeral": True}, **more} if dev else more)
    with private_servers(settings, config) if dev else contextlib.nullcontext(settings) as settings:
        serve_checks.validate(settings, config, dev)
        options.start_logging("warning" if check or dev else "info")
        if dev or migrate:
            schema.install(settings, config)
        elif not check:
            schema.require(settings, config)
        if check:
            serve_checks.report(settings, config)
        else:
            run(settings, config, dev=dev)


def _given(**options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}
