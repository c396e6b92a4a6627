"""What happens in a consumer's transaction: check the inbox, call the handler, update the inbox.

The handler's changes, the inbox row and the channel's checkpoint commit together or not at all. So each event has its
effect once, even if its entry is delivered again.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from sqlalchemy import Connection

from zzol_relay.base.errors import ForbiddenTransitionError, InvalidEventError, RejectedError, RetryLater
from zzol_relay.base.events.inbound_event import InboundEvent, decode_event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.bookkeeping import Bookkeeping
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.lanes import Batch, BatchResult, channel_of, lane_of
from zzol_relay.consumers.mistakes import ResultCheck
from zzol_relay.consumers.redis.group import NewerVersion, Received
from zzol_relay.consumers.sequence_check import (
    Decision,
    checkpoint_after_ignored,
    decide,
    has_gap,
    is_done,
    must_wait,
    next_checkpoint,
)
from zzol_relay.consumers.sessions import Scope
from zzol_relay.consumers.sharing import NotUndoneError
from zzol_relay.consumers.sql.dead_letters import ConsumerDeadLetter
from zzol_relay.consumers.sql.inbox import LaneHeldError, LaneProgress
from zzol_relay.consumers.watch import Watch

_TURN = 0.5
"""Seconds. A further handler begins only if the transaction would be no older when it ends, judged by the last one."""
_RETRY_UNSURE = 0.25
"""Seconds until a lane is tried again if the database may have gone back."""
_RETRY_UNKNOWN = 60.0
"""Seconds until an event is looked at again that waits for a newer release. That release takes it over at once."""
_FINAL = ("applied", "rejected", "discarded")
"""Outcomes that not even a replay changes."""


class HandlerExitError(Exception):
    """The handler raised something that would end its thread or task, such as ``SystemExit``."""


class OutOfOrderError(Exception):
    """A state machine refused an event that did not come in order. The event becomes a dead letter, not a rejection:
    an operator can replay it after the missing events."""


@contextlib.contextmanager
def keep_thread_alive() -> Iterator[None]:
    """Raise ``HandlerExitError`` instead of an exception that would end the thread or task of the handler."""
    try:
        yield
    except BaseException as error:
        # A future cannot carry StopIteration.
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise
        task = _current_task()
        if task is not None:
            # These are meant for the task itself.
            cancelled = isinstance(error, asyncio.CancelledError) and task.cancelling()
            if cancelled or isinstance(error, GeneratorExit | KeyboardInterrupt):
                raise
        raise HandlerExitError(repr(error)) from error


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


class Transaction:
    """The steps of one open transaction. ``execution`` begins, commits or rolls it back.

    ``scope`` runs the consumer's handler in this transaction. ``applied`` counts the handlers that have
    succeeded. ``failure`` is the entry that failed and its error; what came before it can still be committed.
    ``was_committed``: a handler ran a statement that commits, and so the lane is no longer locked.
    ``handler_seconds`` is the time of all handlers, without our own statements. ``needs_commit``: no other handler may
    follow the last one; see ``sharing``.
    """

    def __init__(
        self, consumer: Consumer, books: Bookkeeping, scope: Scope, results: ResultCheck, watch: Watch, *, shares: bool
    ) -> None:
        self._consumer = consumer
        self._inbox = books.inbox
        self._dead_letters = books.dead_letters
        self._repaired = books.repaired
        self._undone = books.undone
        self._scope = scope
        self._failures = books.failures
        self._results = results
        self._shares = shares
        self._watch = watch
        self._turn_ends = time.monotonic() + _TURN
        self._last_seconds = 0.0
        self.needs_commit = False
        self.applied = 0
        self.failure: tuple[Received, Exception] | None = None
        self.was_committed = False
        self.handler_seconds = 0.0
        self._checkpoints: dict[str, int] = {}

    @property
    def can_go_on(self) -> bool:
        if self.failure is not None or self.was_committed or self.needs_commit:
            return False
        has_had_its_turn = self.applied and time.monotonic() + self._last_seconds > self._turn_ends
        return not has_had_its_turn

    @property
    def has_called_handler(self) -> bool:
        return self._watch.has_begun

    @property
    def connection(self) -> Connection:
        return self._scope.connection

    def handle(self, batch: Batch, retry_in: float, must_stop: Callable[[], bool]) -> BatchResult:
        """Handle the entries of one lane in order. A lane that must stop waits ``retry_in`` seconds.

        No handler begins once ``must_stop()`` is true. Call ``finish`` after the last lane.
        """
        try:
            return self._handle(batch, retry_in, must_stop)
        except LaneHeldError as error:
            if error.ends_transaction:
                raise
            return BatchResult(batch, alone=batch.alone, held=True)

    def finish(self) -> None:
        """Write the checkpoints of all lanes that were handled, in one statement."""
        self._inbox.advance(self.connection, self._checkpoints)

    def _handle(self, batch: Batch, retry_in: float, must_stop: Callable[[], bool]) -> BatchResult:
        consumer = self._consumer
        result = BatchResult(batch)
        events, invalid = self._events(result)
        if not events:
            self.failure = invalid
            return result
        if consumer.on_gap == "wait":
            events.sort(key=lambda pair: pair[1].sequence or 0)
        known = [_id(event) for _, event in events if consumer.knows(event)]
        with self._enter_if_free(batch.lane, known) as progress:
            for received, sent in events:
                if not self.can_go_on or must_stop():
                    # The entries that are left need not wait, even if one behind them has to.
                    result.retry_in = 0.0
                    return result
                if not consumer.knows(sent):
                    self._ignore(result, received, sent, progress, retry_in=retry_in)
                    continue
                outcome = progress.outcomes.get(_id(sent))
                if outcome is None:
                    self._follow_setback(received, sent, progress)
                event = self._repaired.mark(received, sent, outcome, progress.last)
                decision = decide(
                    event.sequence,
                    progress.last,
                    outcome,
                    consumer.on_gap,
                    waited=received.id in batch.waited,
                    replayed=event.replayed,
                    on_replay=consumer.on_replay,
                )
                if decision is Decision.DUPLICATE:
                    self._skip(event, progress)
                    self._undone.note(received, _id(event), is_new=False)
                    result.finish(received, "duplicates")
                elif progress.blocks(event.sequence):
                    # An earlier event is a dead letter, and the consumer declared on_dead_letter="block".
                    result.retry_in = retry_in
                elif decision is Decision.WAIT:
                    result.waiting.append(received)
                elif decision is Decision.APPLY:
                    gap = has_gap(event.sequence, progress.last)
                    error = self._apply(dataclasses.replace(event, gap=True) if gap else event, progress)
                    if error is not None:
                        self.failure = received, error
                        return result
                    if gap:
                        result.counts["gaps"] += 1
                    _advance(progress, event)
                    self._note(progress, received, event, "applied")
                    result.finish(received, "applied")
                else:
                    self._note(progress, received, event, decision.value)
                    result.finish(received, decision.value)
        if not result.retry_in:
            self.failure = invalid
        return result

    def reject(self, batch: Batch, reason: str) -> BatchResult:
        """Record that the handler rejected the only entry for good."""
        if self._is_unsure(batch):
            return BatchResult(batch, alone=True, retry_in=_RETRY_UNSURE)
        event = self._decode_rejected(batch.entries[0])
        with self._enter(batch.lane, [_id(event)]) as progress:
            if self._skip(event, progress):
                return _finished(batch, "duplicates")
            self._note(progress, batch.entries[0], event, "rejected", reason=reason)
            _advance(progress, event)
        return _finished(batch, "rejected")

    def dead_letter(self, batch: Batch, error: str) -> BatchResult:
        """Make the only entry a dead letter. The inbox notes it, so that another delivery does not add a second one."""
        if self._is_unsure(batch):
            return BatchResult(batch, alone=True, retry_in=_RETRY_UNSURE)
        consumer = self._consumer
        received = batch.entries[0]
        event = decode_or_none(consumer, received)
        if event is not None:
            with self._enter(batch.lane, [_id(event)]) as progress:
                if self._skip(event, progress):
                    return _finished(batch, "duplicates")
                self._note(progress, received, event, "dead")
                if consumer.on_gap == "wait" and consumer.on_dead_letter == "skip":
                    # Later events need not wait for this one any more.
                    _advance(progress, event)
        self._dead_letters.add(
            self.connection,
            consumer.name,
            channel=channel_of(batch.lane),
            stream_key=received.key,
            entry_id=received.id,
            fields=received.entry.fields if received.entry is not None else {},
            event=event,
            deliveries=received.deliveries,
            error=error,
        )
        return BatchResult(batch, handled=[received], dead=True, error=error)

    def replay(self, dead: ConsumerDeadLetter, rejected: str | None = None) -> None:
        """Handle a dead letter that an operator replayed, even if later events of its channel were handled.

        ``rejected`` is the reason if the handler has rejected it already.
        """
        consumer = self._consumer
        received = received_again(dead)
        decode = self._decode if rejected is None else self._decode_rejected
        event = dataclasses.replace(decode(received), replayed=True)
        with self._enter(lane_of(consumer.stream.name, received), [_id(event)]) as progress:
            outcome = progress.outcomes.get(_id(event))
            policy = consumer.on_replay
            decision = decide(event.sequence, progress.last, outcome, "apply", replayed=True, on_replay=policy)
            if decision is Decision.APPLY:
                if rejected is None:
                    error = self._apply(event, progress)
                    if error is not None:
                        raise error
                    progress.note(event, "applied", None)
                else:
                    progress.note(event, "rejected", rejected)
                _advance(progress, event)
        if decision is Decision.DECLINED:
            text = 'declined: later events of its channel were handled, and the consumer has on_replay="decline"'
            self._dead_letters.put_back(self.connection, dead.id, text)
            # The replay may have waited, and then stands in the list of retries.
            self._failures.end(self.connection, consumer.name, _id(event))
        else:
            self._dead_letters.finish(self.connection, dead.id)

    def _enter(self, lane: str, event_ids: Sequence[uuid.UUID]) -> contextlib.AbstractContextManager[LaneProgress]:
        """For rare steps. They wait briefly, or a replay would never find a busy lane free."""
        return self._inbox.enter(self.connection, lane, event_ids, waits=True)

    def _enter_if_free(
        self, lane: str, event_ids: Sequence[uuid.UUID]
    ) -> contextlib.AbstractContextManager[LaneProgress]:
        return self._inbox.enter(self.connection, lane, event_ids, checkpoints=self._checkpoints)

    def _is_unsure(self, batch: Batch) -> bool:
        """Whether the database may have gone back since the entry's handler ran."""
        return not self._undone.screen(self.connection, batch.entries).ready

    def _follow_setback(self, received: Received, event: InboundEvent, progress: LaneProgress) -> None:
        """If undone events have moved the checkpoint past this new one, it goes back.

        The events 8 and 9 were undone, and the checkpoint is 9. A new event 8 sets it to 7, and so is not stale.
        """
        if event.sequence is not None and event.sequence <= progress.last and self._undone.reuses_sequence(received):
            progress.last = event.sequence - 1

    def _note(
        self, progress: LaneProgress, received: Received, event: InboundEvent, outcome: str, reason: str | None = None
    ) -> None:
        progress.note(event, outcome, reason)
        self._undone.note(received, _id(event))

    def _skip(self, event: InboundEvent, progress: LaneProgress) -> bool:
        """Skip the event and return True if the inbox has it. Later events need not wait for a discarded one."""
        outcome = progress.outcomes.get(_id(event))
        if outcome == "discarded" and self._consumer.on_gap == "wait":
            _advance(progress, event)
        return is_done(outcome, event.replayed)

    def _ignore(
        self, result: BatchResult, received: Received, event: InboundEvent, progress: LaneProgress, *, retry_in: float
    ) -> None:
        """An ignored event needs no row in the inbox. But it keeps its place, or the next event would miss it."""
        assert event.sequence is not None
        waited = received.id in result.batch.waited
        if progress.blocks(event.sequence):
            result.retry_in = retry_in
        elif must_wait(event.sequence, progress.last, self._consumer.on_gap, waited=waited):
            result.waiting.append(received)
        else:
            progress.last = checkpoint_after_ignored(progress.last, event.sequence, waited=waited)
            self._finish_unknown(result, received, event)

    def _finish_unknown(self, result: BatchResult, received: Received, event: InboundEvent) -> None:
        """Other types are left out on purpose. But a newer version of one of its own is work that is lost."""
        # With "leave", an event comes here only if it was handled or discarded.
        is_lost = self._consumer.unknown != "leave" and self._consumer.handles(event.type)
        if is_lost:
            received = dataclasses.replace(received, skipped=NewerVersion(event.type, event.schema_version))
        result.finish(received, "unknown")

    def _events(
        self, result: BatchResult
    ) -> tuple[list[tuple[Received, InboundEvent]], tuple[Received, Exception] | None]:
        """The events up to the first entry that cannot be decoded or is left to a newer release; and it with its error.

        Of those that the consumer ignores, only those with a sequence are among them.
        """
        events: list[tuple[Received, InboundEvent]] = []
        screened = self._undone.screen(self.connection, result.batch.entries)
        for index, received in enumerate(result.batch.entries):
            if index == screened.ready:
                result.retry_in = _RETRY_UNSURE
                break
            if (received.key, received.id) in screened.undone:
                result.finish(received, "stale")
                continue
            if received.entry is None:
                # It was trimmed from the stream before it was handled.
                result.finish(received, "lost")
                continue
            if self._repaired.is_before_start(self.connection, received):
                result.finish(received, "stale")
                continue
            try:
                event = self._decode(received)
                _id(event)
            except Exception as error:
                as_sent = decode_or_none(self._consumer, received)
                if as_sent is None or not self._is_final(result.batch.lane, as_sent):
                    return events, (received, error)
                # No handler gets it, so it needs no upcast.
                event = as_sent
            if self._consumer.knows(event):
                events.append((received, event))
            elif self._consumer.unknown == "leave" and not self._is_final(result.batch.lane, event):
                result.counts["unknown"] += 1
                return events, (received, _wait_for_release(event))
            elif event.sequence is None:
                self._finish_unknown(result, received, event)
            else:
                events.append((received, event))
        return events, None

    def _is_final(self, lane: str, event: InboundEvent) -> bool:
        """For an event that would hold up its lane: whether an operator has discarded it, or another process did it."""
        if event.event_id is None:
            return False
        progress = self._inbox.peek(self.connection, [lane], [event.event_id])[lane]
        return progress.outcomes.get(event.event_id) in _FINAL

    def _decode_rejected(self, received: Received) -> InboundEvent:
        """Without the upcast, if it is the upcast that rejects the event."""
        try:
            return self._decode(received)
        except RejectedError:
            as_sent = decode_or_none(self._consumer, received)
            assert as_sent is not None
            return as_sent

    def _decode(self, received: Received) -> InboundEvent:
        assert received.entry is not None
        consumer = self._consumer
        event = decode_event(consumer.stream.name, received.id, received.entry.fields, received.deliveries)
        if consumer.upcast is not None and consumer.knows(event):
            return consumer.upcast(event)
        return event

    def _apply(self, event: InboundEvent, progress: LaneProgress) -> Exception | None:
        """Run the handler. Returns its error if only its own changes were undone."""
        connection = self.connection
        self._inbox.mark(connection, progress)
        error, self.was_committed = self._scope.run_in_savepoint(
            lambda: self._call_and_flush(event), lambda: self._inbox.has_mark(connection, progress)
        )
        if error is None:
            self.applied += 1
            self.needs_commit = not (self._shares and self._scope.prepare_for_next())
        elif self.applied and not self.was_committed and not self._scope.may_commit_after_failure():
            raise NotUndoneError from error
        # What listeners do at the commit is a part of the last handler's work.
        if not self.needs_commit:
            self._watch.end(error)
        return error

    def _call_and_flush(self, event: InboundEvent) -> None:
        began = time.monotonic()
        self._watch.begin(event)
        try:
            self._call(event)
            self._scope.flush()
        finally:
            self._last_seconds = time.monotonic() - began
            self.handler_seconds += self._last_seconds

    def _call(self, event: InboundEvent) -> None:
        try:
            with keep_thread_alive():
                result = self._scope.call_handler(event)
            self._results.judge(result)
        except ForbiddenTransitionError as error:
            if event.gap:
                advice = "events before it are missing: replay them first, then this one"
            elif event.replayed:
                advice = "if events before it are missing too, replay them first"
            else:
                raise
            raise OutOfOrderError(f"{error}; {advice}") from error
        except ExceptionGroup as group:
            # A TaskGroup wraps what its tasks raise.
            errors = _errors_in(group)
            waits = [each for each in errors if isinstance(each, RetryLater)]
            if len(waits) < len(errors):
                raise
            longest = max(waits, key=lambda wait: wait.after)
            raise longest from longest.__cause__


def _errors_in(error: Exception) -> list[Exception]:
    if isinstance(error, ExceptionGroup):
        return [each for member in error.exceptions for each in _errors_in(member)]
    return [error]


def _wait_for_release(event: InboundEvent) -> RetryLater:
    unknown = f"{event.type} in version {event.schema_version}"
    return RetryLater(f'with unknown="leave", it waits for a release that knows {unknown}', after=_RETRY_UNKNOWN)


def received_again(dead: ConsumerDeadLetter) -> Received:
    """A dead letter as the entry that it was."""
    raw = [part for name, value in dead.fields.items() for part in (name.encode(), value)]
    return Received(dead.stream_key, dead.entry_id, Entry(dead.entry_id, raw), dead.deliveries + dead.replays)


def decode_or_none(consumer: Consumer, received: Received) -> InboundEvent | None:
    """The event in an entry, or None if the entry is gone or invalid. It is not upcast: that may be what failed."""
    fields = {} if received.entry is None else received.entry.fields
    try:
        return decode_event(consumer.stream.name, received.id, fields, received.deliveries)
    except InvalidEventError:
        return None


def _finished(batch: Batch, outcome: str) -> BatchResult:
    return BatchResult(batch, handled=[batch.entries[0]], counts=Counter([outcome]))


def _advance(progress: LaneProgress, event: InboundEvent) -> None:
    progress.last = next_checkpoint(progress.last, event.sequence, replayed=event.replayed)


def _id(event: InboundEvent) -> uuid.UUID:
    if event.event_id is None:
        raise InvalidEventError("event_id", f"the upcast of {event.entry_id} dropped the event's id")
    return event.event_id
