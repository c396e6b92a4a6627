"""Read the deployment's effective settings from its database, for ``zzol-relay settings``.

The *effective* value is the one that applies when processes are configured differently. A stream counts as durable (its
clients recover from the outbox) if the database stores an epoch for it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.config.settings import DEFAULT_STREAM_RETENTION, Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.effective_settings.rules import (
    RETENTIONS,
    SETTINGS,
    EffectiveSettings,
    Trimming,
    is_unset,
    key_of,
)
from zzol_relay.base.effective_settings.sql import SettingsReading, SettingsStore
from zzol_relay.base.errors import RelayError
from zzol_relay.cli.failures import explain

TIMEOUT_SECONDS = 2.0
"""The database timeout. It is short, because people also run this command to debug an unavailable database."""


class SourcedValue(NamedTuple):
    value: Any
    source: str


def read_deployment(settings: Settings) -> dict[str, SourcedValue] | str:
    """Return the effective values by key, or a message explaining why they couldn't be read."""
    if not settings.database_url:
        return "there is no database URL"

    def query() -> dict[str, SourcedValue] | str:
        try:
            return _read(settings)
        except (RelayError, SQLAlchemyError) as error:
            return explain(error)[1]
        except Exception as error:
            # Omit the driver's error message, which may contain part of the database URL.
            return f"the database driver has raised {type(error).__name__}"

    # Use a thread to enforce the timeout, because the driver's own timeouts don't cover DNS lookups.
    with suppress(TimeoutError):
        return call_on_thread(query, name="zzol-settings").result(TIMEOUT_SECONDS)
    return f"the database does not answer within {TIMEOUT_SECONDS:g} s"


def _read(settings: Settings) -> dict[str, SourcedValue] | str:
    database = Database(settings.database_url, settings)
    try:
        # Connecting would create the file.
        if database.is_sqlite and not os.path.exists(str(database.url.database).removeprefix("file:")):
            return "the SQLite database file does not exist"
        reading = SettingsStore(database, settings).read()
        durable = DurableStore(database)
        epochs = durable.epochs()
        keeps = durable.keeps()
    finally:
        database.dispose()
    shown = {name: _effective_setting(reading.effective_settings, name, getattr(settings, name)) for name in SETTINGS}
    for stream in sorted(reading.layouts):
        shown |= {key_of(stream, name): each for name, each in _stream_settings(reading, stream)}
        shown[key_of(stream, "durable")] = (
            SourcedValue(True, "stored") if stream in epochs else SourcedValue(False, "default")
        )
        shown[key_of(stream, "keep")] = (
            SourcedValue(keeps[stream], "stored") if stream in keeps else SourcedValue(0.0, "default")
        )
    return shown


def _effective_setting(effective_settings: EffectiveSettings, name: str, own: Any) -> SourcedValue:
    # Match the daily cleanup, which only applies a shorter retention period once that value has been stored.
    value = effective_settings.value(name, own, cautious=name in RETENTIONS)
    return _with_source(effective_settings, name, value, otherwise="default" if is_unset(name, own) else "this command")


def _stream_settings(reading: SettingsReading, stream: str) -> Iterator[tuple[str, SourcedValue]]:
    effective_settings = reading.effective_settings
    layout = reading.layouts[stream]
    yield "shards", SourcedValue(layout.shards, "stored")

    trimming = effective_settings.trimming_of(stream) or Trimming(layout.retention_ms / 1000, layout.has_groups)
    defaults = Trimming(DEFAULT_STREAM_RETENTION, groups=False)
    for name, value, default in zip(Trimming._fields, trimming, defaults, strict=True):
        otherwise = "default" if value == default else "stored"
        yield name, _with_source(effective_settings, key_of(stream, name), value, otherwise=otherwise)

    key = key_of(stream, "per_user")
    names = (effective_settings.stored.get(key), *(claim.values.get(key) for claim in effective_settings.running))
    per_user = next(filter(None, names), None)
    if per_user is not None:
        yield "per_user", _with_source(effective_settings, key, per_user, otherwise="stored")


def _with_source(effective_settings: EffectiveSettings, key: str, value: Any, *, otherwise: str) -> SourcedValue:
    """Pair a value with its source, preferring "stored" because a stored value outlives the processes that set it."""
    if effective_settings.stored.get(key) == value:
        return SourcedValue(value, "stored")
    if effective_settings.pending_value(key) == value:
        return SourcedValue(value, "pending")
    processes = [claim.process for claim in effective_settings.running if claim.values.get(key) == value]
    return SourcedValue(value, f"process {min(processes)}" if processes else otherwise)
