"""Consumer dead letters that have been replayed but not yet handled. The only action available is to discard them.

A consumer locks the row while handling a replay. Discarding skips locked rows, so it can't affect a running replay.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from sqlalchemy import Connection, select

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.job_items import Outcome, consumer_replay, end_waits, next_retry
from zzol_relay.base.database.row_status import Status
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.job import Action, Job, Skip
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore


class PendingReplayStore(ConsumerDeadLetterStore):
    """Lists and discards pending replays.

    The newest replays are discarded first. Otherwise a running consumer would skip past each discarded batch and apply
    the later events before they could be discarded too.
    """

    _open_statuses = (Status.PENDING,)
    _move_order = "newest"
    _audit_flag = "pending"

    def __init__(self, database: Database, settings: Settings) -> None:
        super().__init__(database, settings)
        self._is_listed = self._t.c.status == Status.PENDING.value

    def _batches(self, action: Action, ids: Sequence[int]) -> Iterable[Sequence[int]]:
        return super()._batches(action, sorted(ids, reverse=True))

    def _change(
        self, connection: Connection, job: Job, letters: Sequence[Any], failed_before: Any, skips: dict[int, Skip]
    ) -> Sequence[Any]:
        c = self._t.c
        # Keep the status out of the WHERE clause, so that the database locks rows by primary key, as consumers do.
        lock = select(c.id, c.status, c.replays).where(c.id.in_(self._ids(letters))).with_for_update(skip_locked=True)
        free = connection.execute(lock).all()
        skips.update(dict.fromkeys(set(self._ids(letters)).difference(row.id for row in free), Skip.RUNNING))
        replays = {row.id: row.replays for row in free if row.status == Status.PENDING}
        # Another operator may have replayed a letter again since we read it.
        locked = [letter for letter in letters if replays.get(letter.id) == letter.replays]
        connection.execute(update_by_key(self._t).where(c.id.in_(self._ids(locked))).values(self._values("discard")))
        for consumer in sorted({letter.consumer for letter in locked}):
            self._end_retries(connection, consumer, [letter for letter in locked if letter.consumer == consumer])
        attempts = [consumer_replay(letter.id, letter.replays) for letter in locked]
        attempts += [next_retry(letter.consumer, letter.event_id.bytes) for letter in locked if letter.event_id]
        end_waits(connection, self._db.tables, attempts, Outcome.DISCARDED, other_actor=job.actor[:128])
        return locked

    def why_closed(self, action: Action, letter: Any) -> Skip | None:
        reason = super().why_closed(action, letter)
        return Skip.FINISHED if reason is Skip.REPLAYED else reason

    def _end_retries(self, connection: Connection, consumer: str, letters: Sequence[ConsumerDeadLetter]) -> None:
        """Mark the events as discarded in the inbox, as ``retries discard`` does.

        This also cancels any retry that a consumer stores for them later.
        """
        inbox = self._db.tables.inbox
        failure = self._db.tables.failure
        by_event = {letter.event_id.bytes: letter for letter in letters if letter.event_id is not None}
        discarded = {"outcome": "discarded", "processed_at": connection.scalar(select(utc_now()))}
        of_events = (inbox.c.consumer == consumer, inbox.c.event_id.in_(list(by_event)))
        is_open = inbox.c.outcome.in_(("stale", "dead", "declined"))
        connection.execute(update_by_key(inbox).where(*of_events, is_open).values(discarded))

        # A dead letter can outlive its row in the inbox.
        known = {bytes(event_id) for event_id in connection.scalars(select(inbox.c.event_id).where(*of_events))}
        missing = [
            {"consumer": consumer, "event_id": id_, "channel": letter.channel, "sequence": letter.sequence, **discarded}
            for id_, letter in by_event.items()
            if id_ not in known
        ]
        if missing:
            connection.execute(inbox.insert().prefix_with("OR IGNORE" if self._db.is_sqlite else "IGNORE"), missing)

        # Make the retries due now. The consumer polls next_at, and will then move on to the channel's later replays.
        waiting = update_by_key(failure, f"uq_{failure.name}_event")
        waiting = waiting.where(failure.c.consumer == consumer, failure.c.event_id.in_(list(by_event)))
        connection.execute(waiting.values(next_at=utc_now()))
