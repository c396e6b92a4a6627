"""The operator's API for failed events that await a retry: list, retry now, discard."""

from __future__ import annotations

from builtins import list as list_of
from collections.abc import Sequence

from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.api import FailedEvents, Progress
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.operations.results import Retry
from zzol_relay.operations.sql.retries import RetryStore

_log = get_logger("zzol_relay")


class Retries(FailedEvents[Retry, int]):
    """Manages failed events that the poller or a consumer will retry. Available as ``relay.retries``.

    The list includes events that a consumer has postponed without using up attempts. Retries are identified by their
    integer row ID, not by event ID.
    """

    store: RetryStore

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100) -> list_of[Retry]:
        """List the first ``limit`` matching retries, starting with the outbox's and then each consumer's."""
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
        """Make the next attempt due immediately. It counts toward the attempt limit as usual.

        The parameters are the same as for ``DeadLetters.replay``.
        """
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
        """Permanently discard events, and return how many were discarded.

        A filter skips events that are waiting for a newer release of their consumer, and events that a consumer
        couldn't handle because of a lost database connection, a Redis outage, a webhook backend outage or a paused
        stream. The number of skipped events is logged as a warning. To discard them, pass their row IDs instead of a
        filter.

        The parameters are the same as for ``DeadLetters.replay``.
        """
        spared = self.store.count_spared(which) if isinstance(which, DeadLetterFilter) else 0
        if spared:
            _log.warning(
                "the discard skips events that are waiting for a newer release or for an outage or pause to end; to"
                " discard them, pass their IDs",
                extra={"spared": spared},
            )
        return super().discard(which, limit=limit, actor=actor, progress=progress, tag=tag)
