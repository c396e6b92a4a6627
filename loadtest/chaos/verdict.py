"""Find every event that was lost, invented, duplicated, reordered, dead-lettered or stuck.

The verdict compares what was committed and sent with what the streams contained and what each reader received. No Redis
fault justifies a violation for a recorded event.

A ``Remark`` is either a violation (``Finding``) or a coverage record (``Case``). See ``__init__.py`` for other terms.

The ``operator`` check ignores alerts about a process's health, because a killed process's last heartbeat stays visible
for 30 seconds. It also ignores an alert about retries if they're all for direct events that Redis lost, which can't be
retried.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from loadtest.chaos.accounts import Account, Case, Remark, Topic, count
from loadtest.chaos.client_verdict import verify_clients
from loadtest.chaos.delivery import Order, arrivals, excuse_for_losses, owed_direct
from loadtest.chaos.facts import Entry, Evidence, Finding
from loadtest.chaos.history import History
from loadtest.chaos.reader_verdict import verify_consumer, verify_projection, verify_subscription, verify_webhook
from loadtest.chaos.scheduled_verdict import verify_scheduled
from loadtest.chaos.task_verdict import verify_tasks
from loadtest.chaos.undone_verdict import verify_undone, void_entries
from loadtest.harness.excuses import Excuse

__all__ = ["KINDS", "PATHS", "Evidence", "Verdict", "examine", "verify"]

PATHS = (
    "outbox", "scheduled", "direct", "consumer", "webhook", "task", "callback", "subscription", "projection",
    "durable_client", "ordinary_client", "undone", "operator", "process",
)  # fmt: skip
KINDS = ("lost", "invented", "duplicated", "out_of_order", "dead", "stuck")
_GONE = (Excuse.LOST_BY_REDIS, Excuse.HANDLING_LOST)
_UNFINISHED = ("PENDING", "IN_PROGRESS")


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of verification.

    ``findings`` is empty if every guarantee held. ``gone`` has the IDs of direct events that a reader was allowed to
    miss because Redis lost them.
    """

    findings: Sequence[Finding]
    accounts: Mapping[Topic, Account]
    gone: Collection[str]


def verify(evidence: Evidence) -> list[Finding]:
    """Return all violations. The list is empty if every guarantee held."""
    return [remark for remark in _remarks(History(evidence)) if isinstance(remark, Finding)]


def examine(evidence: Evidence) -> Verdict:
    """Return all violations, with the counts of verified events and allowed anomalies."""
    remarks = list(_remarks(History(evidence)))
    cases = [remark for remark in remarks if isinstance(remark, Case)]
    lacking = [one for one in cases if one.excuse in _GONE]
    return Verdict(
        findings=[remark for remark in remarks if isinstance(remark, Finding)],
        accounts=count(cases, direct={*evidence.sent, *(tap.event_id for tap in evidence.taps)}),
        gone={one.event_id for one in lacking if one.path != "direct"},
    )


def _remarks(history: History) -> Iterator[Remark]:
    evidence = history.evidence
    yield from verify_undone(history)
    yield from _verify_streams(history)
    yield from verify_scheduled(evidence)
    if evidence.handled is not None:
        yield from verify_consumer(history, evidence.handled)
    if evidence.posted is not None:
        yield from verify_webhook(history, evidence.posted)
    yield from verify_tasks(evidence)
    if evidence.heard is not None:
        yield from verify_subscription(history, evidence.heard)
    yield from verify_projection(history)
    yield from verify_clients(history)
    yield from _verify_operator(evidence)


def _verify_streams(history: History) -> Iterator[Remark]:
    evidence = history.evidence
    void = void_entries(history)
    senders = {event.event_id: number for number, events in enumerate(evidence.direct) for event in events}
    remarks: dict[Remark, None] = {}
    for view in (*evidence.earlier, evidence.entries):
        valid = [entry for entry in view if (entry.id, entry.event_id) not in void]
        remarks |= dict.fromkeys(_verify_entries(history, valid, senders))
    yield from remarks
    yield from (Case("outbox", "", event_id, excuse) for (_, event_id), excuse in void.items())

    at_the_end = [(one.id, one.event_id) for one in evidence.entries if (one.id, one.event_id) not in void]
    yield from _verify_outbox(evidence, present={event_id for _, event_id in at_the_end})
    yield from _verify_direct(evidence, at_the_end)


def _verify_entries(history: History, entries: Sequence[Entry], senders: Mapping[str, int]) -> Iterator[Remark]:
    """Verify one snapshot of the streams."""
    evidence = history.evidence
    seen: set[str] = set()
    order = Order(history, "outbox")
    last: dict[str, int] = {}
    acknowledged: dict[tuple[int, str], float] = {}
    for entry in entries:
        direct = evidence.sent.get(entry.event_id)
        path = "direct" if direct else "outbox"
        if entry.event_id in seen:
            yield _finding(path, "duplicated", entry, "and before that already")
            continue
        seen.add(entry.event_id)
        if direct is None:
            if entry.event_id not in evidence.committed:
                yield _finding(path, "invented", entry, "but was never committed, or was cancelled")
            before = last.get(entry.channel, 0)
            last[entry.channel] = max(before, entry.sequence or 0)
            excuse = order.add(entry.event_id, entry.id).excuse if entry.event_id in evidence.rows else None
            if excuse:
                yield Case(path, "", entry.event_id, excuse)
            elif entry.sequence is not None and entry.sequence <= before:
                yield _finding(path, "out_of_order", entry, f"after #{before}")
        elif direct.outcome == "refused":
            yield _finding(path, "invented", entry, "but was refused")
        elif direct.outcome == "acknowledged":
            sender = senders[entry.event_id], entry.channel
            if direct.sent < acknowledged.get(sender, 0.0):
                yield _finding(path, "out_of_order", entry, "after an event that was sent later")
            acknowledged[sender] = max(direct.sent, acknowledged.get(sender, 0.0))


def _finding(path: str, kind: str, entry: Entry, about: str) -> Finding:
    where = f"{entry.channel}#{entry.sequence} in {entry.key} as {entry.id}"
    return Finding(path, kind, entry.event_id, f"{where}, {about}")


def _verify_outbox(evidence: Evidence, present: Collection[str]) -> Iterator[Remark]:
    for event_id in evidence.committed:
        status = evidence.outbox.get(event_id, "missing")
        row = evidence.rows.get(event_id)
        what = f"{row or 'it'} is committed"
        excuse = None if row is None else _excuse_for_absence(evidence, row.channel, row.entry_id)
        if excuse is None:
            yield Case("outbox", "", event_id)
        if status.startswith("DEAD_LETTER"):
            yield Finding("outbox", "dead", event_id, f"{what}, but its row is {status}")
        elif status.startswith(_UNFINISHED):
            yield Finding("outbox", "stuck", event_id, f"{what}, but its row is still {status}")
        elif event_id in present:
            continue
        elif excuse:
            yield Case("outbox", "", event_id, excuse)
        else:
            yield Finding("outbox", "lost", event_id, f"{what}, but in no stream; its row is {status}")


def _verify_direct(evidence: Evidence, entries: Sequence[tuple[str, str]]) -> Iterator[Remark]:
    for direct, is_there, losses in owed_direct(evidence, arrivals(entries)):
        excuse = _excuse_for_absence(evidence, direct.channel, direct.entry_id)
        if losses:
            excuse = excuse_for_losses(evidence, losses)
        if excuse is None or not is_there:
            yield Case("direct", "", direct.event_id, excuse)
        if excuse is None and not is_there:
            yield Finding("direct", "lost", direct.event_id, f"acknowledged as {direct.entry_id}, but in no stream")


def _excuse_for_absence(evidence: Evidence, channel: str, entry_id: str) -> Excuse | None:
    """Return the excuse for this entry being absent from the streams at the end of the run, or None."""
    if evidence.may_be_trimmed(channel, entry_id):
        return Excuse.TRIMMED
    return None


def _verify_operator(evidence: Evidence) -> Iterator[Finding]:
    for alert in evidence.alerts:
        yield Finding("operator", "invented", "", f"an alert: {alert}")
    if "repaired" not in evidence.notices and any(row.first_entry_id for row in evidence.rows.values()):
        yield Finding("operator", "lost", "", "events were sent again, but the status does not say so")
