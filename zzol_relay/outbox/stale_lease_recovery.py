"""Release the claims of dead or hung pollers, and correct leases after the database's clock is set back.

This job is named ``recovery`` in metrics and logs. It is unrelated to the ``recovery`` package, which handles data
loss.
"""

from __future__ import annotations

import uuid

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.history_counts import FailureTally
from zzol_relay.base.telemetry import DeadLettered, LoopSucceeded, Observer, Recovered
from zzol_relay.outbox.sql.poller.claims import ClaimStore

_log = get_logger("zzol_relay.upkeep")


def recover_claims(
    claims: ClaimStore, settings: Settings, observe: Observer, tally: FailureTally, process: bytes | None = None
) -> int:
    """Release all expired claims, or the claims of ``process`` if given. Return the number of events affected.

    This counts as a failed attempt, because the events may have crashed their poller. With ``process``, events on their
    last attempt stay claimed, since that process may still be alive.
    """
    total = 0
    while True:
        attempts = claims.recover(process)
        dead = [each for each in attempts if each.retry_in is None]
        recovered = len(attempts) - len(dead)
        if recovered:
            _log.warning("requeued events that were claimed by a poller that died or hung", extra={"rows": recovered})
            observe(Recovered(recovered))
        for attempt in dead:
            event_id = uuid.UUID(bytes=attempt.event_id)
            _log.error("event is a dead letter: its pollers died or hung", extra={"event_id": str(event_id)})
            observe(DeadLettered(event_id, "the claim expired", settings.max_attempts))
            tally.add_outbox_dead_letter(is_replay=attempt.is_replay)
        total += len(attempts)
        if len(attempts) < settings.batch_rows:
            return total


def rewind(claims: ClaimStore, observe: Observer, *, clock_went_back: bool) -> None:
    """Reschedule events that wait only because the database's clock was set back."""
    total = 0
    for count in claims.rewind(clock_went_back=clock_went_back):
        total += count
        observe(LoopSucceeded("recovery", 0.0))
    if total:
        _log.warning(
            "the database's clock was set back; rescheduled the events that this would have delayed",
            extra={"rows": total},
        )
