"""Connect the relay to Django's signals."""

from __future__ import annotations

import os
from typing import Any

from django.apps import AppConfig, apps
from django.core import checks, signals
from django.db import connections
from django.db.models.signals import pre_migrate

from zzol_relay.django.callers import track_connections
from zzol_relay.django.checks import check_relay
from zzol_relay.django.config import SETTING, configs, store_database_names
from zzol_relay.django.declarations import declare_queues
from zzol_relay.django.live_server import is_starting_live_server
from zzol_relay.django.logins import watch_logins
from zzol_relay.django.preloading import expects_relay, preload
from zzol_relay.django.queues import our_backends
from zzol_relay.django.relays import reset_relays, running_relay
from zzol_relay.django.tables import create_tables


class RelayConfig(AppConfig):
    name = "zzol_relay.django"
    label = "zzol_relay"
    verbose_name = "zzol_relay"

    def ready(self) -> None:
        if expects_relay():
            preload()
        store_database_names()
        track_connections()
        checks.register(check_relay, "zzol_relay")
        # Create our tables before the project's migrations run, so that those can record events.
        pre_migrate.connect(create_tables, sender=self)
        signals.request_started.connect(_start_relays)
        self._backends = our_backends()
        signals.setting_changed.connect(self._follow_setting, weak=False, dispatch_uid="zzol_relay")
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=_close_sqlite_for_live_server)
            # Otherwise, each child would repeat the imports. RQ, for example, forks for every job.
            os.register_at_fork(before=preload)
        if apps.is_installed("django.contrib.auth"):
            watch_logins()
        declare_queues()

    def _follow_setting(self, setting: str, **signal: Any) -> None:
        previous, self._backends = self._backends, our_backends()
        if setting == SETTING or self._backends != previous:
            reset_relays()


def _start_relays(**signal: Any) -> None:
    """Start the relays when a request begins.

    Web processes also poll the outbox, so the relay shouldn't wait for this process to record an event. Starting here
    also keeps startup outside any transaction.
    """
    for alias, config in configs().items():
        if config.autostart:
            running_relay(alias)


def _close_sqlite_for_live_server() -> None:
    """Close SQLite connections before forking a live test server.

    A child that inherits an open SQLite file doesn't lock it, so the two processes would corrupt the database.
    """
    if not is_starting_live_server():
        return
    wrappers = [connections[alias] for alias, config in configs().items() if config.autostart]
    idle_files = [each for each in wrappers if each.vendor == "sqlite" and not each.in_atomic_block]
    if idle_files:
        reset_relays()
    for wrapper in idle_files:
        wrapper.close()
