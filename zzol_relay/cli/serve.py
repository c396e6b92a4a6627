"""``zzol-relay serve``."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.cli.check import check_servers
from zzol_relay.cli.context import make_relay, options_of
from zzol_relay.cli.failures import Exit, explain
from zzol_relay.cli.output import print_table
from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.servers.server_requirements import Check
from zzol_relay.hub.auth.tokens import audience_warning
from zzol_relay.operations.formatting import format_duration
from zzol_relay.server import schema
from zzol_relay.server.backend_checks import check_backends
from zzol_relay.server.config import (
    Config,
    api_keys,
    backend_of,
    client_tokens,
    has_dashboard,
    load_config,
    tokens_of,
    webhooks_of,
)
from zzol_relay.settings import Settings, server_variables
from zzol_relay.settings_file import OF_THE_SERVER, load_settings, read_file, require_variables

__all__ = ["serve"]

_OPEN_STREAM: dict[str, Any] = {"subscribe": "user", "publish": "user"}


def serve(
    context: typer.Context,
    path: Annotated[Path | None, typer.Option("--config", "-c", metavar="FILE", help="The TOML file.")] = None,
    dev: Annotated[bool, typer.Option("--dev", help="Try it out, with a private database and Redis.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Only say what is wrong. It changes nothing.")] = False,
    migrate: Annotated[bool, typer.Option("--migrate", help="First create or update tables and procedures.")] = False,
    host: Annotated[str | None, typer.Option(help="Address to listen on. Default: 127.0.0.1.")] = None,
    port: Annotated[int | None, typer.Option(help="Port to listen on; 0 for a free one. Default: 8000.")] = None,
    stream: Annotated[list[str] | None, typer.Option(metavar="NAME", help="Add a stream. You can repeat it.")] = None,
    origin: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="A web page that may connect. You can repeat it.")
    ] = None,
    api_key: Annotated[str | None, typer.Option(help="Key of the HTTP API. Safer: ZZOL_API_KEY.")] = None,
    token_key: Annotated[str | None, typer.Option(help="Secret that signs tokens. Safer: ZZOL_TOKEN_KEY.")] = None,
) -> None:
    """Run everything for a backend in any language, until SIGTERM or SIGINT.

    Your backend records events with CALL zzol_record(channel, type, json), or publishes them at /api/publish. Clients
    connect to /connection/websocket. Begin with: zzol-relay serve --dev
    """
    try:
        from zzol_relay.server.dev import private_servers
        from zzol_relay.server.run import run
    except ModuleNotFoundError as error:
        raise ConfigurationError(f"the server needs {error.name}: install zzol-relay with its extra [serve]") from None
    options = options_of(context)
    options.start_logging("warning")
    if check and migrate:
        raise typer.BadParameter("does not work with --check", param_hint="--migrate")
    if dev and options.given & {"database_url", "redis_url"}:
        raise typer.BadParameter("starts its own database and Redis; with yours, use --migrate", param_hint="--dev")
    file = options.file if path is None else read_file(path)
    given = {name: getattr(options.settings, name) for name in options.given}
    defaults = {"http_transports": True} if dev else {}
    settings = load_settings({**defaults, **file}, given | _given(api_key=api_key, token_key=token_key))
    values = {"presence": dev, **file, **server_variables(os.environ), **_given(host=host, port=port, origins=origin)}
    require_variables([values.get(name) for name in OF_THE_SERVER])
    names = stream or []
    more = {name: _OPEN_STREAM if dev else {} for name in names}
    config = load_config(values, {"room": _OPEN_STREAM | {"durable": True}, **more} if dev else more)
    with private_servers(settings, config) if dev else contextlib.nullcontext(settings) as settings:
        _validate(settings, config, dev)
        options.start_logging("warning" if check or dev else "info")
        if dev or migrate:
            schema.install(settings, config)
        elif not check:
            schema.require(settings, config)
        if check:
            _report(settings, config, dev=dev)
        else:
            run(settings, config, dev=dev)


def _given(**options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _validate(settings: Settings, config: Config, dev: bool) -> None:
    """Raise one ``ConfigurationError`` that names all wrong keys, passwords and URLs."""

    def relay() -> None:
        made = make_relay(settings)
        try:
            if has_dashboard(settings):
                made.dashboard()
        finally:
            made.stop()

    parts: list[Callable[[], object]] = [
        relay,
        lambda: webhooks_of(settings, config),
        lambda: client_tokens(settings, config, dev=dev),
        lambda: backend_of(settings, config),
        lambda: api_keys(settings, dev=dev),
    ]
    wrong = []
    for make in parts:
        try:
            make()
        except ConfigurationError as error:
            wrong.append(str(error))
    if wrong:
        raise ConfigurationError(". Also, ".join(wrong))


def _report(settings: Settings, config: Config, *, dev: bool) -> None:
    checks = []
    for name, stream in config.streams.items():
        rules = f"subscribe: {stream.subscribe}, publish: {stream.publish}"
        if stream.durable:
            rules += f", durable for {format_duration(max(stream.keep or 0, settings.retention))}"
        checks.append(Check(f"stream {name}", "ok", rules))
    checks += asyncio.run(check_backends(settings, config))
    if settings.token_jwks_url:
        warning = audience_warning(tokens_of(settings, dev=dev))
        if warning is not None:
            checks.append(Check("audience", "warn", warning, "set ZZOL_TOKEN_AUDIENCE"))
    for name, on, without, fix in (
        ("origins", config.origins, "no web page may connect", 'set origins = ["https://your.site"]'),
        ("HTTP API", settings.api_key, "refuses every call", "set ZZOL_API_KEY"),
        ("dashboard", has_dashboard(settings), "off", "set ZZOL_DASHBOARD_PASSWORD"),
    ):
        checks.append(Check(name, "ok", "set") if on else Check(name, "warn", without, fix))
    try:
        found = [Check("zzol_record", "fail", problem, schema.FIX) for problem in schema.problems(settings, config)]
        if not schema.has_procedures(settings):
            found.append(Check("zzol_record", "warn", "SQLite has no procedures", "use MySQL or MariaDB to CALL it"))
        checks += found or [Check("zzol_record", "ok", "knows these streams")]
    except SQLAlchemyError as error:
        checks.append(Check("zzol_record", "fail", explain(error)[1], "see the checks of the database"))
    checks += check_servers(settings)
    if has_dashboard(settings):
        failed = [each for each in check_servers(settings, "operator") if each.verdict == "fail" and each not in checks]
        checks += [dataclasses.replace(each, name=f"dashboard: {each.name}") for each in failed]
    print_table(("Check", "Verdict", "Found", "Fix"), [dataclasses.astuple(each) for each in checks])
    if any(each.verdict == "fail" for each in checks):
        raise typer.Exit(Exit.FAILED)
