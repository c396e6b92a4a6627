"""Give a command that does a worker's job the settings that the workers report in their heartbeats."""

from __future__ import annotations

import dataclasses
import os

import msgspec

from zzol_relay.base.config.settings import Settings, value_sources
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.cli.context import Options


def with_worker_settings(options: Options, *names: str) -> Options:
    """Take these settings from the newest worker heartbeat, except for those that the command was given.

    A killed worker counts, because its heartbeat remains. A worker that stops normally deletes its heartbeat.
    """
    settings = options.settings
    defaults = Settings()
    sources = value_sources(os.environ, [*options.given, *options.file])
    # Django's "manage.py zzol" passes settings that have no source, so compare the values too.
    unset = [
        name for name in names if sources[name] == "default" and getattr(settings, name) == getattr(defaults, name)
    ]
    if not unset or not settings.database_url:
        return options
    database = Database(settings.database_url, settings)
    try:
        processes = InstanceStore(database).all()
    finally:
        database.dispose()
    for process in processes:
        reported = process.heartbeat.settings
        if all(name in reported for name in unset):
            # Heartbeats store all numbers as floats.
            values = {name: type(getattr(defaults, name))(reported[name]) for name in unset}
            return dataclasses.replace(options, settings=msgspec.structs.replace(settings, **values))
    return options
