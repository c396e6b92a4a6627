"""Finds every event that was lost, invented, duplicated, out of order, dead, or stuck.

It compares what was committed and sent with what the streams had, and with what each reader got. Nothing that happens
to Redis excuses a fault of a recorded event.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from loadtest.chaos.client_verdict import judge_client
from loadtest.chaos.delivery import direct_in_order, missed_direct, once_in_order
from loadtest.chaos.facts import Entry, Evidence, Finding, Handled, mark_of
from loadtest.chaos.undone_verdict import judge_undone, without_undone

__all__ = ["KINDS", "PATHS", "Evidence", "judge"]

PATHS = (
    "outbox", "direct", "consumer", "webhook", "subscription", "projection", "durable_client", "ordinary_client",
    "undone", "operator", "process",
)  # fmt: skip
KINDS = ("lost", "invented", "duplicated", "out_of_order", "dead", "stuck")
_UNFINISHED = ("PENDING", "IN_PROGRESS")


def judge(evidence: Evidence) -> list[Finding]:
    """All faults. The list is empty if every promise was kept."""
    return [*judge_undone(evidence), *_judge_survivors(without_undone(evidence))]


def _judge_survivors(evidence: Evidence) -> list[Finding]:
    in_streams = (one for view in (*evidence.earlier, evidence.entries) for one in _judge_entries(evidence, view))
    return [
        *dict.fromkeys(in_streams),
        *_judge_outbox(evidence),
        *_judge_direct(evidence),
        *(_judge_consumer(evidence, evidence.handled) if evidence.handled is not None else ()),
        *(_judge_webhook(evidence, evidence.posted) if evidence.posted is not None else ()),
        *(_judge_subscription(evidence, evidence.heard) if evidence.heard is not None else ()),
        *_judge_projection(evidence),
        *(finding for client in evidence.clients for finding in judge_client(evidence, client)),
        *_judge_operator(evidence),
    ]


def _judge_entries(evidence: Evidence, entries: Sequence[Entry]) -> Iterator[Finding]:
    """What the streams had at one moment."""
    seen: set[str] = set()
    last: dict[str, int] = {}
    acknowledged: dict[tuple[int, str], float] = {}
    senders = {event.event_id: number for number, events in enumerate(evidence.direct) for event in events}
    for entry in entries:
        direct = evidence.sent.get(entry.event_id)
        path, where = "direct" if direct else "outbox", f"{entry.channel}#{entry.sequence} in {entry.key} as {entry.id}"
        if entry.event_id in seen:
            yield Finding(path, "duplicated", entry.event_id, f"{where}, and before that already")
            continue
        seen.add(entry.event_id)
        if direct is None:
            if entry.event_id not in evidence.committed:
                yield Finding(path, "invented", entry.event_id, f"{where}, but was never committed, or was cancelled")
            if entry.event_id in evidence.unordered.get(path, ()):
                continue
            before = last.get(entry.channel, 0)
            if entry.sequence is not None and entry.sequence <= before:
                yield Finding(path, "out_of_order", entry.event_id, f"{where}, after #{before}")
            last[entry.channel] = max(before, entry.sequence or 0)
        elif direct.outcome == "refused":
            yield Finding(path, "invented", entry.event_id, f"{where}, but was refused")
        elif direct.outcome == "acknowledged":
            sender = senders[entry.event_id], entry.channel
            if direct.sent < acknowledged.get(sender, 0.0):
                yield Finding(path, "out_of_order", entry.event_id, f"{where}, after an event that was sent later")
            acknowledged[sender] = max(direct.sent, acknowledged.get(sender, 0.0))


def _judge_outbox(evidence: Evidence) -> Iterator[Finding]:
    present = {entry.event_id for entry in evidence.entries}
    for event_id in evidence.committed:
        status, row = evidence.outbox.get(event_id, "missing"), evidence.rows.get(event_id)
        what = f"{row or 'it'} is committed"
        if status.startswith("DEAD_LETTER"):
            yield Finding("outbox", "dead", event_id, f"{what}, but its row is {status}")
        elif status.startswith(_UNFINISHED):
            yield Finding("outbox", "stuck", event_id, f"{what}, but its row is still {status}")
        elif event_id not in present and not (row and evidence.may_be_trimmed(row.channel, row.entry_id)):
            yield Finding("outbox", "lost", event_id, f"{what}, but in no stream; its row is {status}")


def _judge_direct(evidence: Evidence) -> Iterator[Finding]:
    for direct, losses in missed_direct(evidence, [(entry.id, entry.event_id) for entry in evidence.entries]):
        if not losses and not evidence.may_be_trimmed(direct.channel, direct.entry_id):
            yield Finding("direct", "lost", direct.event_id, f"acknowledged as {direct.entry_id}, but in no stream")


def _judge_consumer(evidence: Evidence, handled: Handled) -> Iterator[Finding]:
    done = [event_id for _, event_id in handled.events]
    yield from once_in_order(evidence, "consumer", "the handler", done)
    yield from direct_in_order(evidence, "consumer", "the handler", handled.events)
    missing = {event_id: str(evidence.rows[event_id]) for event_id in evidence.rows.keys() - set(done)}
    for direct, losses in missed_direct(evidence, handled.events):
        is_excused = losses or evidence.cannot_be_handled_again(direct)
        if not is_excused or direct.event_id in handled.dead or direct.event_id in handled.outcomes:
            missing[direct.event_id] = f"{direct.channel} ({direct.entry_id})"
    for event_id, what in sorted(missing.items(), key=lambda pair: pair[1]):
        if what.partition(":")[0] != handled.stream:
            continue
        if event_id in handled.dead:
            yield Finding("consumer", "dead", event_id, f"{what} is a dead letter: {handled.dead[event_id]}")
        elif event_id in handled.outcomes:
            yield Finding("consumer", "lost", event_id, f"{what}: its inbox says {handled.outcomes[event_id]}")
        else:
            yield Finding("consumer", "stuck", event_id, f"{what} is not handled yet")


def _judge_webhook(evidence: Evidence, posted: Sequence[str]) -> Iterator[Finding]:
    """An event may come again. Its first arrival counts."""
    first = dict.fromkeys(posted)
    yield from once_in_order(evidence, "webhook", "the backend", first)
    # A request has no entry ids. Those of direct events are known from their acknowledgements.
    direct = [(sent.entry_id, id_) for id_ in first if (sent := evidence.sent.get(id_)) and sent.entry_id]
    yield from direct_in_order(evidence, "webhook", "the backend", direct)
    missing = {event_id: str(evidence.rows[event_id]) for event_id in evidence.rows.keys() - first.keys()}
    missing |= {each.event_id: each.channel for each, losses in missed_direct(evidence, direct) if not losses}
    for event_id, what in missing.items():
        if what.startswith("room:"):
            yield Finding("webhook", "stuck", event_id, f"an event of {what} has not reached the backend")


def _judge_subscription(evidence: Evidence, heard: Sequence[tuple[str, str]]) -> Iterator[Finding]:
    got = [event_id for _, event_id in heard]
    yield from once_in_order(evidence, "subscription", "the listener", got)
    yield from direct_in_order(evidence, "subscription", "the listener", heard)
    for event_id in evidence.rows.keys() - set(got):
        yield Finding("subscription", "lost", event_id, f"{evidence.rows[event_id]} never came")
    for direct, losses in missed_direct(evidence, heard):
        about = f"{direct.entry_id} of {direct.channel} never came"
        if not losses:
            yield Finding("subscription", "lost", direct.event_id, about)
        elif max(evidence.told, default=0.0) < min(losses)[0]:
            yield Finding("subscription", "lost", direct.event_id, f"{about}, and on_loss was not called")


def _judge_projection(evidence: Evidence) -> Iterator[Finding]:
    ids = {
        (row.channel, row.sequence, mark_of(event_id)): event_id
        for event_id, row in evidence.rows.items()
        if row.channel.partition(":")[0] == evidence.projected
    }
    for process, states in evidence.states.items():
        applied = [(channel, one.sequence, one.mark) for channel, events in states.items() for one in events]
        got = [ids.get(each, f"{each[0]}#{each[1]}") for each in applied]
        yield from once_in_order(evidence, "projection", process, got)
        for missing in sorted(ids.keys() - set(applied)):
            row = evidence.rows[ids[missing]]
            if row.created >= evidence.projected_from:
                yield Finding("projection", "lost", ids[missing], f"{process} lacks {row}")


def _judge_operator(evidence: Evidence) -> Iterator[Finding]:
    for alert in evidence.alerts:
        yield Finding("operator", "invented", "", f"an alert: {alert}")
    if "repaired" not in evidence.notices and any(row.first_entry_id for row in evidence.rows.values()):
        yield Finding("operator", "lost", "", "events were sent again, but the status does not say so")
