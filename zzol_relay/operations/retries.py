"""The operator's API for failed events that await a retry: list, retry now, discard."""

from __future__ import annotations

from builtins import list as list_of
from collections.abc import Sequence

from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.api import FailedEvents, Progress
from zzol_relay.dead_letters.sql.failure_list import DeadLetterFilter
from zzol_relay.operations.sql.retries import Retry, RetryStore

_log = get_logger("zzol_relay")


class Retries(FailedEvents[Retry, int]):
    """``relay.retries`` are the events that the poller or a consumer has failed on, and will try again.

    Their ids are row numbers. Events that wait for a consumer without using up attempts are among them.
    """

    store: RetryStore

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100) -> list_of[Retry]:
        """List the first ``limit`` retries that match: those of the outbox, then those of each consumer."""
        return self.store.page(filter or DeadLetterFilter(), order="oldest", limit=limit).letters

    def retry(
        self,
        which: Sequence[int] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
    ) -> int:
        """Make the next attempt now. It counts like any other. The parameters are those of ``DeadLetters.replay``."""
        return self._move("retry", which, limit=limit, actor=actor, progress=progress, tag=tag)

    def discard(
        self,
        which: Sequence[int] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
    ) -> int:
        """Discard events permanently. The parameters are those of ``DeadLetters.replay``. Returns how many.

        A filter skips the events that a consumer leaves to a newer release, and those whose handler has lost its
        connection or cannot reach Redis. A warning in the log says how many. To discard these, pass their ids.
        """
        spared = self.store.count_spared(which) if isinstance(which, DeadLetterFilter) else 0
        if spared:
            _log.warning(
                "the discard spares events that wait for a release or through an outage; discard them by their ids",
                extra={"spared": spared},
            )
        return super().discard(which, limit=limit, actor=actor, progress=progress, tag=tag)
