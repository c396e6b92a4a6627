"""System checks. Every command checks the setting. Only ``manage.py check`` asks the database and Redis."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.utils.module_loading import autodiscover_modules

from zzol_relay.core.errors import ConfigurationError, UnknownStreamError
from zzol_relay.core.server_requirements import Check
from zzol_relay.django.config import configs
from zzol_relay.django.databases import engine_of
from zzol_relay.django.relays import get_relay

__all__ = ["asking_servers", "check_relay"]

_ask_servers = ContextVar("ask_servers", default=False)


@contextmanager
def asking_servers() -> Iterator[None]:
    """Within the block, the checks include those of ``zzol-relay check``."""
    token = _ask_servers.set(True)
    try:
        yield
    finally:
        _ask_servers.reset(token)


def check_relay(app_configs: Sequence[AppConfig] | None = None, **options: Any) -> list[checks.CheckMessage]:
    if app_configs is not None and all(each.label != "zzol_relay" for each in app_configs):
        return []
    try:
        relays = {alias: get_relay(alias) for alias in configs()}
        if not _ask_servers.get():
            return []
        # Other commands should not pay for this import.
        from zzol_relay.cli.check import check_all

        return _check_consumers() + [
            _message(alias, line)
            for alias, relay in relays.items()
            for line in check_all(relay.settings, engine=engine_of(alias))
            if line.verdict != "ok"
        ]
    except ConfigurationError as error:
        return [checks.Error(str(error), id="zzol_relay.setting")]


def _check_consumers() -> list[checks.CheckMessage]:
    """Declare them as ``zzol_consumers`` does, so that a mistake shows before that command is deployed."""
    try:
        autodiscover_modules("consumers")
    except (ConfigurationError, UnknownStreamError) as error:
        return [checks.Error(f"in a consumers.py: {error}", id="zzol_relay.consumers")]
    return []


def _message(alias: str, line: Check) -> checks.CheckMessage:
    return checks.CheckMessage(
        checks.ERROR if line.verdict == "fail" else checks.WARNING,
        f"{line.name}: {line.found}".replace("zzol-relay migrate", f"manage.py migrate --database {alias}"),
        hint=line.fix.replace("zzol-relay migrate", f"manage.py migrate --database {alias}") or None,
        obj=alias,
        id=f"zzol_relay.{line.name.lower().replace(' ', '_')}",
    )
