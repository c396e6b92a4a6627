"""Choose the edition of the rules for new rooms, so that servers agree on every room during a rolling upgrade."""

from __future__ import annotations

from game_server.rules.settings import EDITION
from zzol_relay import Relay

__all__ = ["Editions"]


class Editions:
    """Gives new rooms the first edition for as long as a process of release 1.x is running, which knows no other."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._is_upgraded = False

    def for_new_room(self) -> int:
        """Return the edition. Until the upgrade is complete, this reads the database, so call it in a thread."""
        if not self._is_upgraded:
            interval = self._relay.settings.heartbeat_interval
            running = [instance for instance in self._relay.status().instances if not instance.is_silent(interval)]
            self._is_upgraded = not any(instance.version.startswith("1.") for instance in running)
        return EDITION if self._is_upgraded else 1
