"""Tell an operator what a replay, retry or discard will run. The dashboard and the command line share these texts.

A handler's failed attempt is rolled back, but a task's or webhook's may have taken effect. Only heartbeats say which
kind a consumer is, so the text for a consumer that no process reports must be true of every kind.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import history_of
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.matched_texts import REPLAY_DECLINED
from zzol_relay.base.plurals import quantity
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.consumers.failures.refunds import Plan, plan_replay, plan_retry
from zzol_relay.consumers.targets import Handler
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action
from zzol_relay.dead_letters.messages import FoldedMessage, fold
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore
from zzol_relay.dead_letters.sql.failure_list import FailureList
from zzol_relay.dead_letters.sql.older_letters import OlderLetters, Selected
from zzol_relay.dead_letters.sql.outbox_list import OutboxDeadLetterStore
from zzol_relay.operations.compared_settings import consumers_that_apply_replays, rate_of
from zzol_relay.operations.sql.retries import RetryStore
from zzol_relay.outbox.records import OutboxRecord

Which = Sequence[Any] | DeadLetterFilter

_MAX_READ_ERRORS = 5_000
_CALLS = "makes the call again, with the same idempotency key."
_OLD_RELEASE = "old release"
_RUNS: dict[Plan | str, str] = {
    Handler.kind: "runs the handler again. Its database changes apply once, but other side effects can repeat.",
    "task": _CALLS,
    "webhook": "sends the event again, with the same event ID.",
    Plan.CALL_OR_REFUND: f"{_CALLS} If the task then raises GiveUp, the refund runs.",
    Plan.CALL: f"{_CALLS} It won't refund, even after GiveUp, because an earlier call may have succeeded.",
    Plan.REFUND: "makes no call, and runs only the refund (on_give_up). An earlier refund may have taken effect.",
    Plan.NOTHING: "makes no call and no refund, because either may have taken effect.",
    _OLD_RELEASE: "may run the handler or make the call although a refund has begun, because a process still runs"
    " release 2.1 or older.",
    "": "runs the handler or makes the call again, except for a task whose refund has begun. Start the consumer with"
    " this release to see which.",
}  # fmt: skip
"""What an attempt runs, by the plan of a task that refunds, and otherwise by kind."""
_AFTER_GIVING_UP = (Plan.REFUND, Plan.NOTHING)
"""The plans of an event whose refund has begun. Its replay ignores the channel's order."""
_OVERTAKEN = (
    "The consumer has already applied a later event in this channel. If this one can't overwrite newer data, replay it"
    " out of order. Otherwise, discard it."
)
_HELD = "It is held back behind older dead letters. Replay it together with those, or discard them first."


@dataclasses.dataclass(slots=True)
class Outlook:
    """What an action would do. The lists of letters have row numbers."""

    notes: list[str]
    overtaken: Sequence[int] = ()
    held: Sequence[int] = ()
    older: Sequence[int] = ()
    older_messages: Sequence[FoldedMessage] = ()
    older_read: int = 0
    """How many of the older letters those messages cover."""
    older_notes: Sequence[str] = ()


class Attempts(NamedTuple):
    """A dead letter's failed attempts, including its replays, and whether older letters hold it back."""

    number: int
    last_at: datetime
    is_held: bool

    @classmethod
    def in_outbox(cls, letter: OutboxRecord) -> Attempts:
        """A replay starts counting again, so a letter that has come back without a failure was held back."""
        return cls(letter.retry_count, letter.due_at, is_held=letter.replays > 0 and not letter.retry_count)


class Advice(NamedTuple):
    """What to do with one open dead letter. ``favors_replay`` is False if a plain replay wouldn't help."""

    attempts: Attempts
    next_step: str
    favors_replay: bool
    notes: list[str]


class Advisor:
    """Reads the heartbeats once, so create one for each page or command. Blocking."""

    def __init__(self, database: Database, settings: Settings) -> None:
        instances = InstanceStore(database).all()
        self._heartbeats = [each.heartbeat for each in instances if not each.is_silent(settings.heartbeat_interval)]
        self._applying = consumers_that_apply_replays(self._heartbeats)
        self._letters = ConsumerDeadLetterStore(database, settings)
        self._retries = RetryStore(database, settings)

    def is_rolled_back(self, consumer: str) -> bool:
        """Return whether it is certain that the consumer's failed attempts have changed nothing in the database."""
        return self._kinds([consumer]) == {Handler.kind}

    def caution(self, consumers: Collection[str], event_id: uuid.UUID | None = None) -> str:
        """Return the warning that failed calls may have taken effect, or '' if these consumers all have handlers."""
        kinds = self._kinds(consumers) - {Handler.kind}
        if not kinds:
            return ""
        who = "For a task or webhook, a" if "" in kinds else "A"
        key = f"the idempotency key {event_id}" if event_id else "each event's ID, its idempotency key,"
        return f"{who} call may have succeeded although it failed here. Look up {key} in the service that was called."

    def outlook(
        self,
        store: FailureList[Any, Any],
        action: Action,
        which: Which,
        *,
        limit: int | None = None,
        scan_limit: int | None = None,
    ) -> Outlook:
        """Describe an action on the first ``limit`` selected letters, which are among the first ``scan_limit``."""
        rows = self._histories(store, which, action, scan_limit)
        outlook = Outlook(self._notes(store, action, rows))
        if action == "replay":
            unordered = self._unordered(store, rows)
            overtaken = store.overtaken(which, except_for=self._applying, scan_limit=scan_limit)
            outlook.overtaken = [number for number in overtaken if number not in unordered]
            # Spare the scan of a long list: such a filter selects whole channels, apart from their latest failures.
            whole_channels = {"consumer", "channel", "failed_before"}
            if not (isinstance(which, DeadLetterFilter) and which.given().keys() <= whole_channels):
                outlook.held, outlook.older = self._older(store, store.selected(which, limit), unordered)
        if outlook.older:
            letters = store.by_row_numbers(outlook.older[:_MAX_READ_ERRORS])
            outlook.older_messages = fold(letter.last_error or "" for letter in letters)
            outlook.older_read = len(letters)
            counts = self._count_plans(store, self._histories(store, outlook.older))
            if len(counts + self._count_plans(store, rows)) > 1:
                outlook.older_notes = _describe(counts, action, "older dead letter")
        return outlook

    def add_older(self, store: FailureList[Any, Any], which: Which, limit: int | None) -> tuple[Which, dict[str, Any]]:
        """Widen a replay to the letters that would hold it back. Also return details for its audit entries."""
        selection = store.selected(which, limit)
        numbers = [letter.id for letter in selection]
        older = self._older(store, selection, self._unordered(store, self._histories(store, numbers))).older
        if not older:
            return which, {}
        ids = store.ids_of([*older, *numbers])
        detail = {"older_letters_included": len(older)}
        if isinstance(which, DeadLetterFilter):
            return ids, {**detail, "filter": which.given()}
        # Keep the given IDs that are no longer listed, so that the job reports them as skipped.
        return list(dict.fromkeys([*ids, *which])), detail

    def attempts(self, letters: Sequence[ConsumerDeadLetter]) -> dict[int, Attempts]:
        """Return each letter's attempts by ID. A letter itself counts only those before its first replay."""
        replayed = [each for each in letters if each.replays and each.status == "DEAD_LETTER"]
        found = self._retries.of_events([each.event_id for each in replayed if each.event_id]) if replayed else []
        failures = {(each.consumer, each.event_id): each for each in found}
        selection = [Selected(each.id, each.consumer, each.channel, each.sequence) for each in replayed]
        unordered = self._unordered(self._letters, self._histories(self._letters, [each.id for each in replayed]))
        held = self._letters.held(each for each in selection if each.consumer not in self._applying) - unordered
        attempts = {each.id: Attempts(each.deliveries, each.updated_at, each.id in held) for each in letters}
        for each in replayed:
            if each.event_id and (failure := failures.get((each.consumer, each.event_id))):
                attempts[each.id] = Attempts(max(each.deliveries, failure.attempts), failure.last_at, each.id in held)
        return attempts

    def advise(self, letter: ConsumerDeadLetter) -> Advice:
        attempts = self.attempts([letter])[letter.id]
        rows = self._histories(self._letters, [letter.id])
        plans = [self._plan(self._letters, row) for row in rows]
        favors_replay = False
        if Plan.NOTHING in plans:
            next_step = "Find out whether it was paid or refunded, settle it by hand, and then discard it."
        elif _OLD_RELEASE in plans:
            next_step = "Upgrade every process that runs this consumer before you replay this event."
        elif Plan.REFUND in plans:
            next_step = "Fix the on_give_up callback, then replay this event."
            favors_replay = True
        elif (letter.last_error or "").startswith(REPLAY_DECLINED) or (letter.overtaken and letter.replays):
            next_step = _OVERTAKEN
        elif attempts.is_held:
            next_step = _HELD
        else:
            fault = "handler or its data" if self.is_rolled_back(letter.consumer) else "cause of the error"
            next_step = f"Fix the {fault}, then replay this event."
            favors_replay = True
        return Advice(attempts, next_step, favors_replay, self._notes(self._letters, "replay", rows))

    def _kinds(self, consumers: Collection[str]) -> set[str]:
        """Return the kinds that processes report. '' stands for a consumer whose kind is unknown."""
        kinds: set[str] = set()
        for name in filter(None, consumers):
            kinds |= {each.kind for each in self._declarations(name)} or {""}
        return kinds

    def _declarations(self, consumer: str) -> list[Any]:
        return [each.declared.consumers[consumer] for each in self._heartbeats if consumer in each.declared.consumers]

    def _histories(
        self, store: FailureList[Any, Any], which: Which, action: Action = "replay", scan_limit: int | None = None
    ) -> list[Any]:
        if isinstance(store, OutboxDeadLetterStore):
            return []
        return [row for row in store.call_histories(action, which, scan_limit=scan_limit) if row.consumer]

    def _plan(self, store: FailureList[Any, Any], row: Any) -> Plan | str:
        """Return a key of ``_RUNS``."""
        declared = {(each.kind, each.refunds_calls) for each in self._declarations(row.consumer)}
        is_retry = isinstance(store, RetryStore)
        if ("", False) in declared and row.give_up_error is not None and not is_retry:
            return _OLD_RELEASE
        if len(declared) > 1:
            return ""
        # Only a task that refunds keeps track of its successes.
        kind, refunds_calls = declared.pop() if declared else ("", row.attempts_without_success is not None)
        if not refunds_calls:
            return kind if kind in _RUNS else ""
        history = history_of(row)
        return plan_retry(history) if is_retry else plan_replay(history, row.last_error or "")

    def _unordered(self, store: FailureList[Any, Any], rows: Iterable[Any]) -> set[int]:
        return {row.number for row in rows if row.number and self._plan(store, row) in _AFTER_GIVING_UP}

    def _older(self, store: FailureList[Any, Any], letters: Iterable[Selected], free: Collection[int]) -> OlderLetters:
        # A letter that ignores the order still counts as selected, but without a place that anything could precede.
        ordered = (each._replace(sequence=0) if each.id in free else each for each in letters)
        return store.older(each for each in ordered if each.consumer not in self._applying)

    def _count_plans(self, store: FailureList[Any, Any], rows: Iterable[Any]) -> Counter[Plan | str]:
        counts = Counter[Plan | str]()
        for row in rows:
            counts[self._plan(store, row)] += row.letters
        return counts

    def _notes(self, store: FailureList[Any, Any], action: Action, rows: Sequence[Any]) -> list[str]:
        counts = self._count_plans(store, rows)
        if action == "discard":
            notes = ["A discard doesn't refund: it runs nothing, not even on_give_up."] if rows else []
            if begun := sum(counts[plan] for plan in (*_AFTER_GIVING_UP, _OLD_RELEASE)):
                notes.append(f"For {quantity(begun, 'event')}, a refund has begun, and may have taken effect.")
        elif len(counts) == 1:
            notes = [f"A {action} {_RUNS[plan]}" for plan in counts]
        else:
            notes = _describe(counts, action, "event")
        only_id = rows[0].event_id if counts.total() == 1 else None
        if caution := self.caution({row.consumer for row in rows}, only_id and uuid.UUID(bytes=bytes(only_id))):
            notes.append(caution)
        for name in sorted({row.consumer for row in rows}) if action != "discard" else ():
            if rate := max((rate_of(each, name) for each in self._heartbeats), default=""):
                notes.append(f"Consumer {name} has a rate of {rate}, which these calls share with its other calls.")
        return notes


def _describe(counts: Counter[Plan | str], action: Action, noun: str) -> list[str]:
    return [f"For {quantity(number, noun)}, a {action} {_RUNS[plan]}" for plan, number in counts.most_common()]
