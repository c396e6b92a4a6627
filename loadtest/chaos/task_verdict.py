"""Verify the tasks' calls (the ``task`` row), and what their callbacks committed (the ``callback`` row).

- Calls have a webhook's guarantees: each event is called at least once, and the first calls are in order.
- A call is repeated only while it's the latest in its channel. ``_is_repeat_allowed`` has the exceptions.
- The callbacks have a consumer's guarantees: one of them commits for each event, once and in order.
- ``on_success`` receives the result of one of the event's calls, and ``on_give_up`` runs only after ``GiveUp``.

See ``__init__.py`` for the terms.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence

from loadtest.chaos.accounts import Case, Remark
from loadtest.chaos.facts import Call, Evidence, Finding, Handled, during
from loadtest.chaos.history import History
from loadtest.chaos.reader_verdict import verify_consumer, verify_webhook
from loadtest.chaos.shared import CONSUMER_LEASE_SECONDS
from loadtest.chaos.tasks import PAYOUT, sells
from loadtest.chaos.undone_verdict import posted_too_late

__all__ = ["verify_tasks"]


def verify_tasks(evidence: Evidence) -> Iterator[Remark]:
    for task, calls in evidence.calls.items():
        yield from _of_task(evidence, _verify_like_a_webhook(evidence, task, calls), "task", task)
        yield from _verify_repeats(evidence, task, calls)
        for call in calls:
            if _is_ignored(evidence, task, call.event_id):
                yield Finding("task", "invented", call.event_id, f"{task}: called for a type that it doesn't handle")
    if evidence.settled is not None:
        yield from _of_task(evidence, _verify_like_a_consumer(evidence, evidence.settled), "callback", PAYOUT)
        yield from _verify_outcomes(evidence.calls.get(PAYOUT, ()), evidence.receipts)


def _verify_like_a_webhook(evidence: Evidence, task: str, calls: Sequence[Call]) -> Iterator[Remark]:
    as_webhook = dataclasses.replace(
        evidence,
        first_posted={call.event_id: call.at for call in reversed(calls)},
        decisive_calls={call.event_id: call for call in reversed(calls)},
        last_posted={call.event_id: call.at for call in calls},
        acknowledged={"webhook": evidence.acknowledged.get(task, ())},
    )
    yield from verify_webhook(History(as_webhook), [call.event_id for call in calls])
    yield from posted_too_late(as_webhook)


def _verify_like_a_consumer(evidence: Evidence, settled: Handled) -> Iterator[Remark]:
    calls = evidence.calls.get(PAYOUT, ())
    committed = {call.event_id: call for call in calls if call.receipt == evidence.receipts.get(call.event_id)}
    as_consumer = dataclasses.replace(
        evidence,
        setbacks=[dataclasses.replace(one, unhandled=one.unsettled) for one in evidence.setbacks],
        acknowledged={"consumer": evidence.acknowledged.get(PAYOUT, ())},
    )
    return verify_consumer(History(as_consumer), dataclasses.replace(settled, calls=committed))


def _is_ignored(evidence: Evidence, task: str, event_id: str) -> bool:
    event = evidence.rows.get(event_id) or evidence.sent.get(event_id)
    return task == PAYOUT and event is not None and not sells(event.channel)


def _of_task(evidence: Evidence, remarks: Iterable[Remark], path: str, task: str) -> Iterator[Remark]:
    """Move the remarks to the row ``path``, leaving out those about events that the task's ``types`` exclude."""
    for remark in remarks:
        if _is_ignored(evidence, task, remark.event_id):
            continue
        if isinstance(remark, Case):
            yield remark._replace(path=path, who=task)
        else:
            yield dataclasses.replace(remark, path=path, about=f"{task}: {remark.about}")


def _verify_repeats(evidence: Evidence, task: str, calls: Sequence[Call]) -> Iterator[Finding]:
    """Find calls that were repeated after a later event of their channel had been called."""
    # The log doesn't tell the versions of these events apart.
    lost = {event_id for setback in evidence.setbacks for event_id in setback.lost}
    by_channel: dict[str, list[Call]] = collections.defaultdict(list)
    first: dict[str, int] = {}
    latest: dict[str, int] = {}
    for call in calls:
        if call.event_id in lost:
            continue
        earlier = by_channel[call.channel]
        rank = first.setdefault(call.event_id, len(earlier))
        since_previous = earlier[latest.get(call.event_id, rank) :]
        for later in since_previous:
            if first[later.event_id] > rank and not _is_repeat_allowed(evidence, since_previous[0], later, call):
                about = f"{task}: an event of {call.channel} was called again, after the later {later.event_id}"
                yield Finding("task", "duplicated", call.event_id, about)
                break
        latest[call.event_id] = len(earlier)
        earlier.append(call)


def _is_repeat_allowed(evidence: Evidence, previous: Call, later: Call, repeat: Call) -> bool:
    """Return whether ``previous`` may be repeated, although a ``later`` event of its channel was called in between.

    Normally, ``later`` proves that ``previous`` was recorded, and that the repeating process could know it.
    """
    for setback in evidence.setbacks:
        if previous.at <= setback.over and setback.since <= later.at and setback.began <= repeat.at:
            # The database may have lost the record.
            return True
    # When Redis loses a lease, two processes can hold the shard until the first one's clock ends its lease.
    had_two_owners = during(evidence.lossy, repeat.at - CONSUMER_LEASE_SECONDS, repeat.at)
    if had_two_owners and later.process != repeat.process:
        return True
    # Only sequence numbers hold a channel back while Redis lacks an entry whose call is still unrecorded.
    are_recorded = repeat.event_id in evidence.rows and later.event_id in evidence.rows
    return not are_recorded and bool(during(evidence.lossy, previous.at - CONSUMER_LEASE_SECONDS, later.at))


def _verify_outcomes(calls: Sequence[Call], receipts: Mapping[str, str | None]) -> Iterator[Finding]:
    results = {(call.event_id, call.receipt) for call in calls}
    for event_id, receipt in receipts.items():
        if (event_id, receipt) not in results:
            what = "refunded without GiveUp" if receipt is None else f"booked with {receipt}, which no call returned"
            yield Finding("callback", "invented", event_id, f"{PAYOUT}: the event was {what}")
