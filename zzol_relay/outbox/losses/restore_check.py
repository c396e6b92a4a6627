"""Ends the epoch of durable streams when Redis proves that the database was restored. The process that polls runs this.

A restored database gives its sequences to other events, so the positions of clients mean nothing any more. There are
two proofs. The loss check counts its progress in the database, and Redis keeps a copy of that number: the database is
behind it. Or, if only the last moments are missing, as after a failover, Redis refuses a sequence that it has seen.
"""

from __future__ import annotations

from datetime import timedelta

from zzol_relay.core.log import get_logger
from zzol_relay.core.shard_state import BEGINNING
from zzol_relay.database.outbox.losses.restores import History, RestoreStore
from zzol_relay.streams.outbox.database_marks import DatabaseMarks

__all__ = ["RestoreCheck"]

_log = get_logger("zzol_relay.loss_check")

_OVERLAP = timedelta(minutes=1)
"""A dead letter has the time of its statement, and may commit later."""


class RestoreCheck:
    """Run it before each round of the loss check, which would otherwise count up to the mark again."""

    def __init__(self, store: RestoreStore, marks: DatabaseMarks) -> None:
        self._store = store
        self._marks = marks
        self._looked_until = BEGINNING

    def run_once(self) -> None:
        """Raises if the database fails."""
        histories = self._store.histories()
        for history in histories:
            if proof := self._end_if_restored(history):
                _log.warning(
                    "the database was restored; clients of this durable stream load their state again",
                    extra={"stream": history.stream, "reason": proof},
                )
        if histories:
            self._looked_until = histories[0].now - _OVERLAP

    def _end_if_restored(self, history: History) -> str:
        mark = self._marks.read(history.stream, history.epoch)
        if mark is not None and mark < history.version:
            self._marks.write(history.stream, history.epoch, history.version)
        elif mark is not None and mark > history.version and self._store.end(history, if_version_below=mark):
            return "Redis has seen a later state of the database"
        since = max(history.reuse_counts_from, min(self._looked_until, history.now - _OVERLAP))
        if self._store.reuses_sequences(history.stream, since) and self._store.end(history):
            return "a new event has a sequence that Redis has seen before"
        return ""
