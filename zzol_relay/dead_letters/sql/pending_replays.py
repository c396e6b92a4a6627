"""Consumer dead letters that have been replayed but not yet handled. An operator can stop or discard them.

A consumer locks the row while handling a replay. Both actions skip locked rows, so they can't affect a running replay.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Any

from sqlalchemy import Connection, select

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.failed_attempts import RETRYING
from zzol_relay.base.database.job_items import STOPPED_BY, Outcome, consumer_replay, end_waits, next_retry
from zzol_relay.base.database.row_status import Status
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action, Job, Skip
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore
from zzol_relay.dead_letters.sql.failure_list import BATCH


class PendingReplayStore(ConsumerDeadLetterStore):
    """Lists, stops and discards pending replays.

    The newest replays are discarded first. Otherwise a running consumer would skip past each discarded batch and apply
    the later events before they could be discarded too.
    """

    _open_statuses = (Status.PENDING,)
    _move_order = "newest"
    _audit_flag = "pending"

    def __init__(self, database: Database, settings: Settings) -> None:
        super().__init__(database, settings, listed=database.tables.inbox_dead_letter.c.status == Status.PENDING.value)

    def _batches(self, action: Action, ids: Sequence[int]) -> Iterable[Sequence[int]]:
        return super()._batches(action, sorted(ids, reverse=True))

    def stop(self, which: Sequence[int] | DeadLetterFilter, actor: str) -> int:
        """Turn replays back into dead letters, and return their number."""
        numbers = sorted((letter.id for letter in self.selected(which)), reverse=True)
        return sum(self._db.run("stop", functools.partial(self._stop, some, actor)) for some in batched(numbers, BATCH))

    def _stop(self, numbers: Sequence[int], actor: str, connection: Connection) -> int:
        tables = self._db.tables
        letters = self._take(connection, self._reread(connection, numbers), Status.DEAD_LETTER, {})
        event_ids = [letter.event_id for letter in letters if letter.event_id]
        f = tables.failure.c
        retrying = select(f.consumer, f.event_id).where(f.event_id.in_([id.bytes for id in event_ids]))
        postponed = {(name, bytes(id)) for name, id in connection.execute(retrying.where(f.status == RETRYING))}
        retries = [each for each in letters if each.event_id and (each.consumer, each.event_id.bytes) in postponed]
        self._end_retries(connection, retries, "dead")
        stopped_by = (STOPPED_BY + actor)[:128]
        end_waits(connection, tables, _replays(letters), Outcome.DECLINED, other_actor=stopped_by, is_final=False)
        end_waits(connection, tables, _retries(letters), Outcome.DECLINED, other_actor=stopped_by)
        if letters:
            detail = {"event_ids": event_ids, "ids": self._ids(letters)}
            write_audit(connection, tables, actor=actor, action="consumer-stop", affected=len(letters), detail=detail)
        return len(letters)

    def _change(
        self, connection: Connection, job: Job, letters: Sequence[Any], failed_before: Any, skips: dict[int, Skip]
    ) -> Sequence[Any]:
        letters = self._take(connection, letters, Status.DISCARDED, skips)
        self._end_retries(connection, letters, "discarded")
        attempts = [*_replays(letters), *_retries(letters)]
        end_waits(connection, self._db.tables, attempts, Outcome.DISCARDED, other_actor=job.actor[:128])
        return letters

    def _take(
        self, connection: Connection, letters: Sequence[Any], status: Status, skips: dict[int, Skip]
    ) -> list[ConsumerDeadLetter]:
        """Give a new status to those of the replays that are still queued, and return them."""
        c = self._t.c
        # Keep the status out of the WHERE clause, so that the database locks rows by primary key, as consumers do.
        lock = select(c.id, c.status, c.replays).where(c.id.in_(self._ids(letters))).with_for_update(skip_locked=True)
        free = connection.execute(lock).all()
        skips.update(dict.fromkeys(set(self._ids(letters)).difference(row.id for row in free), Skip.RUNNING))
        replays = {row.id: row.replays for row in free if row.status == Status.PENDING}
        # Another operator may have replayed a letter again since we read it.
        locked = [letter for letter in letters if replays.get(letter.id) == letter.replays]
        taken = update_by_key(self._t).where(c.id.in_(self._ids(locked)))
        connection.execute(taken.values(status=status.value, updated_at=utc_now()))
        return locked

    def why_closed(self, action: Action, letter: Any) -> Skip | None:
        reason = super().why_closed(action, letter)
        return Skip.FINISHED if reason is Skip.REPLAYED else reason

    def _end_retries(self, connection: Connection, letters: Sequence[ConsumerDeadLetter], outcome: str) -> None:
        """Give the events a new outcome in the inbox, which takes them off the list of retries.

        As with ``retries discard``, the outcome ``discarded`` also cancels any retry that a consumer stores later.
        """
        for consumer in sorted({letter.consumer for letter in letters}):
            self._store_outcome(connection, consumer, [each for each in letters if each.consumer == consumer], outcome)

    def _store_outcome(
        self, connection: Connection, consumer: str, letters: Sequence[ConsumerDeadLetter], outcome: str
    ) -> None:
        inbox = self._db.tables.inbox
        failure = self._db.tables.failure
        by_event = {letter.event_id.bytes: letter for letter in letters if letter.event_id is not None}
        ended = {"outcome": outcome, "processed_at": connection.scalar(select(utc_now()))}
        of_events = (inbox.c.consumer == consumer, inbox.c.event_id.in_(list(by_event)))
        is_open = inbox.c.outcome.in_(("stale", "dead", "declined"))
        connection.execute(update_by_key(inbox).where(*of_events, is_open).values(ended))

        # A dead letter can outlive its row in the inbox.
        known = {bytes(event_id) for event_id in connection.scalars(select(inbox.c.event_id).where(*of_events))}
        missing = [
            {"consumer": consumer, "event_id": id_, "channel": letter.channel, "sequence": letter.sequence, **ended}
            for id_, letter in by_event.items()
            if id_ not in known
        ]
        if missing:
            connection.execute(inbox.insert().prefix_with("OR IGNORE" if self._db.is_sqlite else "IGNORE"), missing)

        # Make the retries due now. The consumer polls next_at, and will then move on to the channel's later replays.
        waiting = update_by_key(failure, f"uq_{failure.name}_event")
        waiting = waiting.where(failure.c.consumer == consumer, failure.c.event_id.in_(list(by_event)))
        connection.execute(waiting.values(next_at=utc_now()))


def _replays(letters: Sequence[ConsumerDeadLetter]) -> list[str]:
    return [consumer_replay(letter.id, letter.replays) for letter in letters]


def _retries(letters: Sequence[ConsumerDeadLetter]) -> list[str]:
    return [next_retry(letter.consumer, letter.event_id.bytes) for letter in letters if letter.event_id]
