"""The operator's API for dead letters: list, show, replay, discard."""

from __future__ import annotations

import getpass
import uuid
from builtins import list as list_of
from collections.abc import Callable, Collection, Sequence
from typing import Any, Generic, TypeVar

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.database.audit import AuditEntry, AuditStore
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.dead_letters.filters import DeadLetterFilter, ErrorGroup
from zzol_relay.dead_letters.job import Action, Job, State
from zzol_relay.dead_letters.sql.failure_list import FailureList

Letter = TypeVar("Letter")
Id = TypeVar("Id", uuid.UUID, int)
Progress = Callable[[int], None]
"""A callback invoked after each batch with the number of events processed so far."""


class FailedEvents(Generic[Letter, Id]):
    """The operations shared by dead letters and retries."""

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
        """Discard events permanently, and return the number discarded.

        Takes the same parameters as ``DeadLetters.replay``.
        """
        return self._move("discard", which, limit=limit, actor=actor, progress=progress, tag=tag)

    def audit(self, limit: int = 100) -> list_of[AuditEntry]:
        """Return the audit log, newest entry first.

        The log is shared: it covers actions on every list of failed events, as well as pauses and republished events.
        """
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
        out_of_order: bool = False,
    ) -> int:
        refuse_async(progress=progress)
        job = self.store.new_job(action, actor or process_user(), tag=tag)
        run_job(self, job, which, limit=limit, progress=progress, out_of_order=out_of_order)
        return job.moved


class DeadLetters(FailedEvents[Letter, Id]):
    """Lists, replays and discards dead letters.

    ``relay.dead_letters`` contains events that couldn't be published. They are identified by event ID.

    ``relay.consumer_dead_letters`` contains stream entries that a consumer couldn't handle. They are identified by row
    number, because several consumers can fail on the same event.
    """

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100, after: int = 0) -> list_of[Letter]:
        """Return up to ``limit`` matching dead letters, oldest first.

        Consumer dead letters are sorted by consumer name first.

        To get the next page, pass the ``id`` of the last dead letter as ``after``. Raises ``DeadLetterError`` if that
        dead letter has since been replayed or discarded.
        """
        position = self.store.position(after) if after else None
        wanted = filter or DeadLetterFilter()
        return self.store.page(wanted, order="oldest", after=position, limit=limit, payloads=True).letters

    def show(self, id: Id) -> Letter:
        """Return the dead letter with this ID. Raises ``DeadLetterError`` if there is none."""
        letter = self.store.find([id], payloads=True).get(id)
        if letter is None:
            raise DeadLetterError(
                f"{id} does not exist; replayed or discarded dead letters are deleted after the retention period"
            )
        status = getattr(letter, "status", "")
        if status != "DEAD_LETTER":
            raise DeadLetterError(f"{id} is {status}, not a dead letter")
        return letter

    def replay(
        self,
        which: Sequence[Id] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
        out_of_order: bool = False,
    ) -> int:
        """Queue dead letters for redelivery, and return the number replayed.

        An outbox dead letter gets a full set of new attempts, whereas a consumer dead letter gets a single attempt. A
        dead letter that has already been replayed 32,767 times is skipped, and a warning is logged.

        ``which`` is either a list of IDs or a filter. ``limit`` caps the number of dead letters that a filter selects.
        Dead letters are replayed in batches of 500, each with its own transaction and its own entry in ``relay_audit``.
        The audit entry records ``actor`` (by default, the user running this process) and ``tag``, which you can use to
        find all the entries from one call.

        A worker publishes replayed outbox events. By default, they arrive out of order and are marked as replays. With
        ``on_dead_letter="block"``, they arrive in order and unmarked. An outbox dead letter is skipped if you leave out
        an older one of its channel that can still be applied in order.

        Consumers pick up their replayed dead letters within a second. They never apply an event twice. If a consumer
        has applied a later event of the same channel, it declines the replay. It also holds back a replay while the
        channel has an older dead letter that can still be applied in order. Neither happens if it has
        ``on_replay="apply"``, or you pass ``out_of_order=True``.
        """
        return self._move(
            "replay", which, limit=limit, actor=actor, progress=progress, tag=tag, out_of_order=out_of_order
        )


def run_job(
    letters: Any,
    job: Job,
    which: Sequence[Any] | DeadLetterFilter,
    *,
    limit: int | None = None,
    progress: Progress | None = None,
    out_of_order: bool | Collection[int] = False,
) -> None:
    """Run a job on one of the operator's lists, until it is done or someone stops it. ``job`` then has the counts.

    ``out_of_order`` is True for all letters, or has the row numbers of those that may be replayed out of order.
    """
    store = letters.store
    if out_of_order:
        store = store.out_of_order(None if out_of_order is True else frozenset(out_of_order))
    state: State = "done"
    try:
        for _ in store.move(job, which, limit=limit):
            if progress is not None:
                progress(job.moved)
            # Once all letters are processed, it is too late to stop.
            if job.stop_requested_by and job.remaining != 0:
                state = "stopped"
                break
    except BaseException as error:
        state = "failed"
        job.error = type(error).__name__
        raise
    finally:
        job.state = state
        store.jobs.end(job)
        if job.moved and isinstance(letters, FailedEvents):
            # Do this after a discard too, because discarding an event may unblock the next one in its channel.
            letters._wake()


def process_user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError, ImportError):
        return "unknown"
