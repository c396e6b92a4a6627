"""Run a project's consumers in a test, on the test's own thread and connections, without Redis.

All progress is stored in the outbox, the inbox and the timers' table, so a ``TestCase`` rolls it back with the rest.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import Any

from django.db import connections, transaction

from zzol_relay.base.config.parsing.times import Duration, to_seconds
from zzol_relay.base.errors import ConfigurationError, GiveUp, RejectedError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.reporting.error_report import report_error
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.targets import Handler, Task
from zzol_relay.consumers.unfinished_work import wait_for_result
from zzol_relay.django.config import configs
from zzol_relay.django.declarations import load_consumers
from zzol_relay.django.inline_outbox import InlineOutbox
from zzol_relay.django.replicas import reading_from_primary

_MAX_ROUNDS = 1000
"""How often in a row handlers may record further events while no time passes."""


def run_consumers() -> int:
    """Give each consumer, task and queue its unhandled events, oldest first, and return the number of calls.

    This includes direct events, timers that are due, and the events that handlers record. A handler's exception reaches
    the test, and the next call tries that event again. Raises ``ConfigurationError`` if the project has no consumers.
    """
    if not load_consumers():
        raise ConfigurationError("there are no consumers; declare them with @consumer in consumers.py of an app")
    return pass_time(0)


def pass_time(seconds: Duration) -> int:
    """Advance the clock of ``now()`` without waiting, and return the number of calls, like ``run_consumers``.

    Timers and recurring events occur in the order of their times, and the consumers run after each one.
    ``timezone.now()`` doesn't advance.
    """
    left = timedelta(seconds=to_seconds("seconds", seconds))
    consumers = list(load_consumers().values())
    with ExitStack() as stack:
        outboxes = [
            stack.enter_context(InlineOutbox(alias, [each for its_alias, each in consumers if its_alias == alias]))
            for alias in configs()
        ]
        if not any(outbox.is_allowed for outbox in outboxes):
            raise AssertionError("this test may not use any database with an outbox; use a TestCase, or the fixture db")
        calls = 0
        rounds = 0
        while rounds < _MAX_ROUNDS:
            rounds += 1
            if waiting := [(outbox, *each) for outbox in outboxes for each in outbox.take_waiting()]:
                for each in waiting:
                    _deliver(*each)
                calls += len(waiting)
                continue
            step = min(outbox.time_to_next() for outbox in outboxes)
            for outbox in outboxes:
                outbox.advance(min(step, left))
            if step > left:
                return calls
            for outbox in outboxes:
                outbox.fire_due()
            left -= step
            if step:
                rounds = 0
    raise AssertionError(f"the consumers are not done after {_MAX_ROUNDS} rounds: they keep recording new events")


def _deliver(outbox: InlineOutbox, consumer: Consumer, event: InboundEvent) -> None:
    if consumer.upcast is not None:
        event = consumer.upcast(event)
    if not consumer.knows(event):
        raise AssertionError(f"{consumer.name!r} waits for a release that knows {event.type!r} v{event.schema_version}")
    # Once a call has succeeded or given up, only its callback is repeated, so that nothing both pays and refunds.
    key = consumer.name, event.event_id
    if key not in outbox.decided:
        decision = _call(outbox, consumer, event)
        if decision is None:
            return
        outbox.decided[key] = decision
    outcome, argument = outbox.decided[key]
    callback = consumer.target.in_transaction if outcome == "applied" else consumer.on_give_up
    with _settling(outbox, consumer, event, outcome):
        if callback is not None and outcome != "rejected":
            wait_for_result(callback(None, event, argument))
    del outbox.decided[key]


def _call(outbox: InlineOutbox, consumer: Consumer, event: InboundEvent) -> tuple[str, Any] | None:
    """Return the event's outcome and the argument for its callback, or None if a handler has settled it."""
    target = consumer.target
    try:
        if isinstance(target, Task):
            # Leave out the task's ``around``, which would close the test's connection.
            with _like_a_worker():
                return "applied", wait_for_result(target.function(event))
        assert isinstance(target, Handler)
        with _settling(outbox, consumer, event, "applied"):
            wait_for_result(target.function(None, event))
    except RejectedError:
        return "rejected", None
    except GiveUp as error:
        if consumer.on_give_up is None:
            raise
        return "compensated" if consumer.compensates else "dead", report_error(error, event.data).text
    return None


@contextmanager
def _settling(outbox: InlineOutbox, consumer: Consumer, event: InboundEvent, outcome: str) -> Iterator[None]:
    """Commit the block's changes together with the event's inbox row."""
    with _like_a_worker(), transaction.atomic(using=outbox.alias):
        yield
        outbox.settle(consumer, event, outcome)


@contextmanager
def _like_a_worker() -> Iterator[None]:
    """Read from the primary, and run the block's ``on_commit()`` callbacks, which a ``TestCase`` would only collect."""
    wrappers: list[Any] = list(connections.all())
    earlier = [(wrapper, len(wrapper.run_on_commit)) for wrapper in wrappers]
    with reading_from_primary():
        try:
            yield
        finally:
            # Django has already dropped the callbacks of the blocks that were rolled back.
            while pending := [(wrapper, count) for wrapper, count in earlier if len(wrapper.run_on_commit) > count]:
                wrapper, count = pending[0]
                _, callback, _ = wrapper.run_on_commit.pop(count)
                callback()
