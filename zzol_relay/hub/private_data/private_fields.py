"""Follow the deployment's ``per_user`` fields, so that a hub with an outdated configuration filters them too."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.effective_settings.rules import EffectiveSettings, key_of
from zzol_relay.base.effective_settings.sql import SettingsStore

_STARTUP_TIMEOUT_SECONDS = 3.0
"""How long a starting hub waits for a silent database, before it serves with the fields that it knows."""


class PrivateFields:
    """Knows which fields are stored in the database, or named by a running hub.

    ``local_rules`` returns the fields of this process's running hubs, each by stream.
    """

    def __init__(
        self, database: Database, settings: Settings, local_rules: Callable[[], Iterable[Mapping[str, str]]]
    ) -> None:
        self._database = database
        self._settings = settings
        self._local_rules = local_rules
        self._read_at_start: EffectiveSettings | None = None
        self._superseded: EffectiveSettings | None = None
        """The process's settings at that time. They may lack a hub that has just started."""

    async def read(self) -> None:
        """Read the fields now, since the relay may not have started yet. If that fails, its next sync supplies them."""
        reading = call_on_thread(self._read, name="zzol-relay-hub-settings")
        await asyncio.wait([asyncio.wrap_future(reading)], timeout=_STARTUP_TIMEOUT_SECONDS)

    def of(self, stream: str) -> set[str]:
        """Return the stream's private fields, without any I/O."""
        current = self._database.effective_settings
        if self._read_at_start is not None and current is self._superseded:
            current = self._read_at_start
        local = {rules[stream] for rules in self._local_rules() if rules.get(stream)}
        key = key_of(stream, "per_user")
        # A process that has just departed may only be restarting.
        departed = {str(each.values[key]) for each in current.departed if key in each.values}
        return local | departed | current.private_fields_in_use(stream) | current.stored_private_fields(stream)

    def _read(self) -> None:
        # The relay's heartbeat reports what is wrong with the database.
        with suppress(Exception):
            self._read_at_start = SettingsStore(self._database, self._settings).read().effective_settings
            self._superseded = self._database.effective_settings
