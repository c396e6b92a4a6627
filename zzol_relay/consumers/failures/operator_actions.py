"""Notice an operator's replay, retry or discard with one small query, however many events are waiting."""

from __future__ import annotations

from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_outage
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue


class OperatorActions:
    """Watches the end of the audit log."""

    def __init__(self, dead_letters: DeadLetterQueue) -> None:
        self._dead_letters = dead_letters
        self._latest: list[int] | None = None

    def have_changed(self) -> bool:
        """Return whether an operator may have acted since the last call. Blocking."""
        before = self._latest
        try:
            self._latest = self._dead_letters.latest_actions()
        except DBAPIError as error:
            if is_outage(error):
                raise
            # A process that doesn't run cleanup may lack permission to read the audit log. Assume there was a change.
            return True
        return self._latest != before
