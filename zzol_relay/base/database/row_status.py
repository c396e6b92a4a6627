"""The states of an event in the outbox.

A row that only has to wait needs no new state: the note of ``outbox`` says how to hold it. To add a state:

1. Add it to ``Status``, and decide whether it is ``UNPUBLISHED`` or ``SETTLED``. ``DEAD_LETTER`` is neither.
2. The column in ``tables.py`` is an ENUM, so add a migration to ``migrations/relay``. Earlier releases read these rows
   too.
3. Write the transitions in ``outbox/sql/poller/claims.py`` and ``outbox/sql/poller/claim_query.py``. Those of operators
   are in ``dead_letters/sql/failure_list.py``, ``dead_letters/sql/outbox_list.py`` and ``operations/sql/retries.py``.
4. Decide whether the next event may pass it: ``outbox/ordering.py``, ``outbox/sql/poller/predecessor_query.py`` and
   ``outbox/sql/poller/parking.py``. ``outbox/sql/poller/scheduling/postpone.py`` decides how long that event waits.
5. Decide what it means for ``cleanup/sql/store.py``, ``recovery/losses/sql/gap_query.py``,
   ``recovery/failover/undone.py``, ``hub/sql/channel_log.py`` and ``reshard/sql.py``. Some of these spell out their own
   lists of states, and so does ``recovery/failover/sql/undone.py``. ``recovery/losses/sql/repair.py`` makes published
   rows pending again.
6. Show it: ``operations/sql/statistics.py``, ``operations/sql/last_hour.py``, ``operations/event_history.py``,
   ``metrics/collector.py``, ``cli/status.py``, ``dashboard/templates/event.html`` and
   ``dashboard/templates/live.html``.
"""

from __future__ import annotations

from enum import StrEnum


class Status(StrEnum):
    """The state of an event in the outbox.

    PENDING and IN_PROGRESS alternate until the event is PUBLISHED or a DEAD_LETTER. An operator replays a dead letter,
    which makes it PENDING again, or discards it.
    """

    PENDING = "PENDING"
    """Committed, but not yet published."""
    IN_PROGRESS = "IN_PROGRESS"
    """A poller has claimed the event and is publishing it."""
    PUBLISHED = "PUBLISHED"
    """Redis has acknowledged the event."""
    DEAD_LETTER = "DEAD_LETTER"
    """Publishing failed ``max_attempts`` times. The event waits for an operator."""
    DISCARDED = "DISCARDED"
    """An operator decided that the event is not to be published."""


UNPUBLISHED = frozenset({Status.PENDING, Status.IN_PROGRESS})
SETTLED = frozenset({Status.PUBLISHED, Status.DISCARDED})
