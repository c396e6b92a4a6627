"""Startup validation for ``zzol-relay serve``, and the ``serve --check`` report."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

import typer
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.requirements.server_requirements import Check
from zzol_relay.cli.check import check_servers
from zzol_relay.cli.context import make_relay
from zzol_relay.cli.failures import Exit, explain
from zzol_relay.cli.output import print_table
from zzol_relay.hub.private_data.per_user_validation import field_name_warning
from zzol_relay.operations.formatting import format_duration
from zzol_relay.server import schema
from zzol_relay.server.backend_checks import check_backends
from zzol_relay.server.config import (
    Config,
    api_keys,
    backend_of,
    client_tokens,
    has_dashboard,
    webhooks_of,
)


def validate(settings: Settings, config: Config, dev: bool) -> None:
    """Validate the keys, passwords and URLs, and combine the problems into a single ``ConfigurationError``."""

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


def report(settings: Settings, config: Config) -> None:
    checks = []
    for name, stream in config.streams.items():
        rules = f"subscribe: {stream.subscribe}, publish: {stream.publish}"
        if stream.durable:
            rules += f", durable for {format_duration(max(stream.keep or 0, settings.retention))}"
        checks.append(Check(f"stream {name}", "ok", rules))
        suspicion = None if stream.per_user is None else field_name_warning(name, stream.per_user)
        if suspicion is not None:
            checks.append(
                Check(f"per_user of {name}", "warn", suspicion, "name one field at the top level of the data")
            )
    checks += asyncio.run(check_backends(settings, config))
    for name, on, without, fix in (
        ("origins", config.origins, "no web page may connect", 'set origins = ["https://your.site"]'),
        ("HTTP API", settings.api_key, "refuses every call", "set ZZOL_API_KEY"),
        ("dashboard", has_dashboard(settings), "off", "set ZZOL_DASHBOARD_PASSWORD"),
    ):
        checks.append(Check(name, "ok", "set") if on else Check(name, "warn", without, fix))
    try:
        found = [Check("zzol_record", "fail", str(each), schema.FIX) for each in schema.problems(settings, config)]
        if not schema.has_procedures(settings):
            found.append(
                Check("zzol_record", "warn", "SQLite has no procedures", "use MySQL or MariaDB to CALL zzol_record")
            )
        checks += found or [Check("zzol_record", "ok", "accepts all configured streams")]
    except SQLAlchemyError as error:
        checks.append(Check("zzol_record", "fail", explain(error)[1], "see the database checks below"))
    checks += check_servers(settings)
    if has_dashboard(settings):
        failed = [each for each in check_servers(settings, "operator") if each.verdict == "fail" and each not in checks]
        checks += [dataclasses.replace(each, name=f"dashboard: {each.name}") for each in failed]
    print_table(("Check", "Verdict", "Found", "Fix"), [dataclasses.astuple(each) for each in checks])
    if any(each.verdict == "fail" for each in checks):
        raise typer.Exit(Exit.FAILED)
