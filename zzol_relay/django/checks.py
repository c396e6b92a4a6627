"""Django system checks. They always validate ``ZZOL_RELAY``, but only ``manage.py check`` contacts the servers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.utils.module_loading import autodiscover_modules

from zzol_relay.base.errors import ConfigurationError, UnknownStreamError
from zzol_relay.base.requirements.server_requirements import Caution, Check, NotChecked
from zzol_relay.django.config import SETTING, configs
from zzol_relay.django.databases import engine_of
from zzol_relay.django.preloading import expects_relay
from zzol_relay.django.relays import get_relay, validate

_SERVERS = ("database", "redis")
"""Names of the checks that fail when a server is unreachable."""
_ADVISORY_CHECKS = ("settings",)
"""The checks that warn during a normal rollout. They must not fail ``check --fail-level WARNING``."""
_NEVER_FAILS = checks.DEBUG - 1
"""A message level that Django prints, but that is lower than any ``--fail-level``."""
_servers: ContextVar[Literal["not asked", "optional", "required"]] = ContextVar("servers", default="not asked")


@contextmanager
def including_server_checks(*, required: bool) -> Iterator[None]:
    """Make the system checks include the server checks from ``zzol-relay check`` within this block.

    An unreachable server is an error if ``required`` is true, and an informational message otherwise.
    """
    token = _servers.set("required" if required else "optional")
    try:
        yield
    finally:
        _servers.reset(token)


def check_relay(app_configs: Sequence[AppConfig] | None = None, **options: Any) -> list[checks.CheckMessage]:
    if app_configs is not None and all(each.label != "zzol_relay" for each in app_configs):
        return []
    try:
        if _servers.get() == "not asked" and not expects_relay():
            for config in configs().values():
                validate(config)
            return []
        relays = {alias: get_relay(alias) for alias in configs()}
        if _servers.get() == "not asked":
            return []
        # Other commands should not pay for this import.
        from zzol_relay.cli.check import check_all

        messages = _check_consumers()
        for alias, relay in relays.items():
            report = check_all(relay.settings, engine=engine_of(alias))
            messages += _messages(alias, report)
            messages += _check_sqlite(alias)
        return messages
    except ConfigurationError as error:
        return [checks.Error(str(error), id="zzol_relay.setting")]


def _check_consumers() -> list[checks.CheckMessage]:
    """Import the consumers as ``zzol_consumers`` does, to catch invalid declarations before deployment."""
    try:
        autodiscover_modules("consumers")
    except (ConfigurationError, UnknownStreamError) as error:
        return [checks.Error(f"in a consumers.py: {error}", id="zzol_relay.consumers")]
    return []


def _check_sqlite(alias: str) -> list[checks.CheckMessage]:
    """Recommend IMMEDIATE mode: SQLite doesn't wait for the write lock if a transaction reads before it writes."""
    wrapper = connections[alias]
    mode = str(wrapper.settings_dict["OPTIONS"].get("transaction_mode")).upper()
    if wrapper.vendor != "sqlite" or mode in ("IMMEDIATE", "EXCLUSIVE"):
        return []
    return [
        checks.CheckMessage(
            # A project's CI may run check --fail-level WARNING on SQLite.
            _NEVER_FAILS,
            'the relay also writes to this SQLite file, so your transactions can fail with "database is locked"',
            hint=f'add "OPTIONS": {{"transaction_mode": "IMMEDIATE"}} to DATABASES["{alias}"]',
            obj=alias,
            id="zzol_relay.sqlite",
        )
    ]


def _messages(alias: str, report: Sequence[Check]) -> list[checks.CheckMessage]:
    """Convert a report to Django's messages.

    Skipped checks get one info message per cause, which does not fail ``check --fail-level WARNING``.
    """
    messages = []
    by_cause: dict[tuple[str, str], list[str]] = {}
    for line in report:
        if isinstance(line, NotChecked):
            by_cause.setdefault((line.found, line.fix), []).append(line.name)
        elif line.verdict != "ok":
            messages.append(_message(alias, line))
    for (cause, fix), names in by_cause.items():
        text = f"{', '.join(names)}: {_in_django_words(cause, alias)}"
        messages.append(checks.Info(text, hint=_in_django_words(fix, alias), obj=alias, id="zzol_relay.not_checked"))
    return messages


def _message(alias: str, line: Check) -> checks.CheckMessage:
    level = checks.ERROR if line.verdict == "fail" else checks.WARNING
    is_advisory = line.verdict == "warn" and line.name in _ADVISORY_CHECKS
    if is_advisory or isinstance(line, Caution):
        level = _NEVER_FAILS
    hint = _in_django_words(line.fix, alias)
    if line.verdict == "fail" and line.name in _SERVERS:
        if _servers.get() == "optional":
            level = checks.INFO
            hint = f"this server was not checked; add --database {alias} to make that an error"
        else:
            hint += ". Where there are no servers, as in a CI, run 'manage.py check --deploy'"
    return checks.CheckMessage(
        level,
        f"{line.name}: {_in_django_words(line.found, alias)}",
        hint=hint or None,
        obj=alias,
        id=f"zzol_relay.{line.name.lower().replace(' ', '_')}",
    )


def _in_django_words(advice: str, alias: str) -> str:
    """Replace the settings and commands of ``zzol-relay`` in the advice with their Django equivalents."""
    from zzol_relay.django.advice import with_django_commands

    advice = with_django_commands(advice, "manage.py", f"--database {alias}")
    replacements = {
        r"\bdatabase_url\b( \(in Django: DATABASES\))?": f'DATABASES["{alias}"]',
        r"\bredis_url\b": f'"redis_url" in {SETTING}',
        r"\bgroups=True\b": '"groups": True',
        r", or choose another one with --role": "",
    }
    for pattern, replacement in replacements.items():
        advice = re.sub(pattern, replacement, advice)
    return advice
