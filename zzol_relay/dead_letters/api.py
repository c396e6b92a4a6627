"""The operator's API for dead letters: list, show, replay, discard."""

from __future__ import annotations

import getpass
import uuid
from builtins import list as list_of
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from zzol_relay.base.database.audit import AuditEntry, AuditStore
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.dead_letters.sql.error_groups import ErrorGroup
from zzol_relay.dead_letters.sql.failure_list import Action, DeadLetterFilter, FailureList

Letter = TypeVar("Letter")
Id = TypeVar("Id", uuid.UUID, int)
Progress = Callable[[int], None]
"""Called after each batch with the number of dead letters moved so far."""


class FailedEvents(Generic[Letter, Id]):
    """What dead letters and retries have in common."""

    def __init__(self, store: FailureList[Letter, Id], audit: AuditStore, wake: Callable[[], None]) -> None:
        self.store: FailureList[Letter, Id] = store
        self._audit = audit
        self._wake = wake

    def count(self, filter: DeadLetterFilter | None = None) -> int:
        """Count the events that match the filter."""
        return self.store.count(filter or DeadLetterFilter()).number

    def groups(self, filter: DeadLetterFilter | None = None, *, limit: int = 20) -> list_of[ErrorGroup]:
        """Group the matching events by error, most frequent first."""
        return self.store.groups(filter or DeadLetterFilter(), limit=limit)

    def discard(
        self,
        which: Sequence[Id] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
    ) -> int:
        """Discard events permanently. The parameters are those of ``DeadLetters.replay``. Returns how many."""
        return self._move("discard", which, limit=limit, actor=actor, progress=progress, tag=tag)

    def audit(self, limit: int = 100) -> list_of[AuditEntry]:
        """Return the audit log, newest first. This includes all lists, pauses, and republished events."""
        return self._audit.page(limit=limit)

    def _move(
        self,
        action: Action,
        which: Sequence[Id] | DeadLetterFilter,
        *,
        limit: int | None,
        actor: str | None,
        progress: Progress | None,
        tag: str | None,
    ) -> int:
        total = 0
        try:
            for moved in self.store.move(action, which, actor or process_user(), limit=limit, tag=tag):
                total += moved
                if progress is not None:
                    progress(total)
        finally:
            if total:
                # A discard, too, may unblock the next event of a channel.
                self._wake()
        return total


# old_names.attach() wraps discard(): old calls go to compat.dead_letters.move.
class DeadLetters(FailedEvents[Letter, Id]):
    """``relay.dead_letters`` are events that could not be published. Their ids are event ids.

    ``relay.consumer_dead_letters`` are stream entries that a consumer could not handle. Their ids are row numbers,
    because several consumers can fail on the same event.
    """

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100, after: int = 0) -> list_of[Letter]:
        """List the first ``limit`` dead letters that match, oldest first; those of consumers are sorted by consumer.

        For the next page, pass the last one's ``id`` as ``after``. Raises ``DeadLetterError`` if that one was replayed
        or discarded in the meantime.
        """
        position = self.store.position(after) if after else None
        wanted = filter or DeadLetterFilter()
        return self.store.page(wanted, order="oldest", after=position, limit=limit, payloads=True).letters

    # old_names.attach() wraps show(): old calls go to compat.dead_letters.show.
    def show(self, id: Id) -> Letter:
        """Return one dead letter. Raises ``DeadLetterError`` if there is none with this id."""
        letter = self.store.find([id], payloads=True).get(id)
        if letter is None:
            raise DeadLetterError(f"{id} does not exist; settled rows are deleted after the retention")
        status = getattr(letter, "status", "")
        if status != "DEAD_LETTER":
            raise DeadLetterError(f"{id} is {status}, not a dead letter")
        return letter

    # old_names.attach() wraps replay(): old calls go to compat.dead_letters.move.
    def replay(
        self,
        which: Sequence[Id] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
    ) -> int:
        """Try dead letters again. Returns how many were replayed.

        A dead letter of the outbox gets all its attempts again. A consumer's gets one attempt. A dead letter that was
        replayed 32,767 times is skipped, with a warning in the log.

        ``which`` is a list of ids, or a filter that selects up to ``limit`` dead letters. They move in batches of 500,
        each a transaction with its entry in ``relay_audit``. The entry names the ``actor`` (by default the user of this
        process), and the ``tag``, which helps you to find the entries of one call.

        A worker publishes replayed events, out of order and marked as replays; with ``on_dead_letter="block"``, in
        order. Consumers handle theirs again within a second, out of order, and never twice.
        """
        return self._move("replay", which, limit=limit, actor=actor, progress=progress, tag=tag)


def process_user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError, ImportError):
        return "unknown"
