"""Finds every event that was lost, invented, duplicated, out of order, dead, or stuck.

It compares the committed rows, the stream entries, and what the consumer did. It does not ask the relay.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

__all__ = ["KINDS", "Entry", "Evidence", "Finding", "Handled", "judge"]

KINDS = ("lost", "invented", "duplicated", "out_of_order", "dead", "stuck")
_UNFINISHED = ("PENDING", "IN_PROGRESS")


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An entry of a stream. ``sequence`` is None for direct events. ``restored``: ``republish`` has sent it."""

    key: str
    id: str
    event_id: str
    channel: str
    sequence: int | None
    restored: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Handled:
    """What a consumer did. ``events`` are in the order in which they were committed, ``outcomes`` are those of its
    inbox, and ``dead`` are its dead letters. ``reads`` are the keys of its streams. ``entry_ids`` says in which entry
    it found each event."""

    reads: Collection[str] = ()
    events: Sequence[str] = ()
    outcomes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    entry_ids: Mapping[str, str] = dataclasses.field(default_factory=dict)
    dead: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Evidence:
    """All that a run leaves behind.

    - ``committed``: the ids of the events whose transactions were committed.
    - ``outbox``: the status of each row by event id. More details may follow the status.
    - ``entries``: one stream after the other, in order.
    - ``direct``: for each process, (event id, outcome) in the order of sending.
    - ``acknowledged_as``: the entry id of each acknowledged direct event.
    - ``heard``: (entry id, event id) in the order in which a subscription got them; None if there was none.
    - ``lossy``: from when to when, in Unix seconds, a primary of Redis was being replaced by one that was behind.
    """

    committed: Collection[str]
    outbox: Mapping[str, str]
    entries: Sequence[Entry]
    handled: Handled = Handled()
    direct: Sequence[Sequence[tuple[str, str]]] = ()
    acknowledged_as: Mapping[str, str] = dataclasses.field(default_factory=dict)
    heard: Sequence[tuple[str, str]] | None = None
    lossy: Sequence[tuple[float, float]] = ()

    def may_be_lost(self, entry_id: str | None) -> bool:
        """Whether Redis may have lost this entry, through no fault of the relay."""
        return any(entry_id and began <= int(entry_id.partition("-")[0]) / 1000 <= over for began, over in self.lossy)


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """A fault. ``path`` is outbox, direct, consumer, subscription or process, and ``kind`` one of ``KINDS``."""

    path: str
    kind: str
    event_id: str
    about: str


def judge(evidence: Evidence) -> list[Finding]:
    """All faults. The list is empty if every promise was kept."""
    direct = {event_id for sent in evidence.direct for event_id, _ in sent}
    recorded = [entry for entry in evidence.entries if entry.event_id not in direct]
    return [
        *_judge_outbox(evidence, recorded),
        *_judge_direct(evidence, [entry for entry in evidence.entries if entry.event_id in direct]),
        *_judge_consumer(evidence),
        *_judge_subscription(evidence),
    ]


def _judge_outbox(evidence: Evidence, entries: Iterable[Entry]) -> Iterator[Finding]:
    seen: set[str] = set()
    last: dict[tuple[str, str], int] = {}
    for entry in entries:
        where = f"{entry.channel}#{entry.sequence} in {entry.key} as {entry.id}"
        if entry.event_id not in evidence.committed:
            yield Finding("outbox", "invented", entry.event_id, f"{where}, but was never committed")
        if entry.event_id in seen:
            # Do not report it as out of order too.
            yield Finding("outbox", "duplicated", entry.event_id, f"{where}, and before that already")
            continue
        seen.add(entry.event_id)
        before = last.get((entry.key, entry.channel), 0)
        if entry.sequence is not None and entry.sequence <= before and not entry.restored:
            yield Finding("outbox", "out_of_order", entry.event_id, f"{where}, after #{before}")
        last[entry.key, entry.channel] = max(before, entry.sequence or 0)
    for event_id in evidence.committed:
        status = evidence.outbox.get(event_id, "gone")
        if status.startswith("DEAD_LETTER"):
            yield Finding("outbox", "dead", event_id, f"committed, but its row is {status}")
        elif status.startswith(_UNFINISHED):
            yield Finding("outbox", "stuck", event_id, f"committed, but its row is still {status}")
        elif event_id not in seen:
            yield Finding("outbox", "lost", event_id, f"committed, but in no stream; its row is {status}")


def _judge_direct(evidence: Evidence, entries: Iterable[Entry]) -> Iterator[Finding]:
    places: dict[str, list[tuple[int, Entry]]] = collections.defaultdict(list)
    for place, entry in enumerate(entries):
        places[entry.event_id].append((place, entry))
    for sent in evidence.direct:
        last: dict[str, int] = {}
        for event_id, outcome in sent:
            found = places.get(event_id, [])
            if not found:
                if outcome == "acknowledged" and not evidence.may_be_lost(evidence.acknowledged_as.get(event_id)):
                    yield Finding("direct", "lost", event_id, "acknowledged, but in no stream")
                continue
            place, entry = found[0]
            where = f"{entry.channel} in {entry.key} as {entry.id}"
            if outcome == "refused":
                yield Finding("direct", "invented", event_id, f"{where}, but was refused")
            if len(found) > 1:
                yield Finding("direct", "duplicated", event_id, f"{where}, and {len(found) - 1} more times")
            if outcome == "acknowledged":
                if place < last.get(entry.channel, 0):
                    yield Finding("direct", "out_of_order", event_id, f"{where}, before an event that was sent earlier")
                last[entry.channel] = place


def _judge_consumer(evidence: Evidence) -> Iterator[Finding]:
    handled = evidence.handled
    entries = [entry for entry in evidence.entries if entry.key in handled.reads]
    first: dict[str, tuple[int, Entry]] = {}
    for place, entry in enumerate(entries):
        first.setdefault(entry.event_id, (place, entry))
    done: set[str] = set()
    last: dict[str, int] = {}
    for event_id in handled.events:
        if event_id in done:
            yield Finding("consumer", "duplicated", event_id, "handled more than once")
            continue
        done.add(event_id)
        entry_id = handled.entry_ids.get(event_id)
        if evidence.may_be_lost(entry_id) and (event_id not in first or first[event_id][1].id != entry_id):
            # It was handled before Redis lost it.
            continue
        if event_id not in first:
            yield Finding("consumer", "invented", event_id, "handled, but in no stream")
            continue
        place, entry = first[event_id]
        if place < last.get(entry.channel, 0):
            about = f"{entry.channel}#{entry.sequence} ({entry.id}) handled after a later event of its channel"
            yield Finding("consumer", "out_of_order", event_id, about)
        last[entry.channel] = max(place, last.get(entry.channel, 0))
    for event_id, (_, entry) in first.items():
        if event_id in done:
            continue
        about = f"{entry.channel}#{entry.sequence} in {entry.key} as {entry.id}"
        if event_id in handled.dead:
            yield Finding("consumer", "dead", event_id, f"{about}, a dead letter: {handled.dead[event_id]}")
        elif event_id in handled.outcomes:
            yield Finding("consumer", "lost", event_id, f"{about}, its inbox says {handled.outcomes[event_id]}")
        else:
            yield Finding("consumer", "stuck", event_id, f"{about}, not handled yet")


def _judge_subscription(evidence: Evidence) -> Iterator[Finding]:
    if evidence.heard is None:
        return
    places = {(entry.id, entry.event_id): (place, entry.key) for place, entry in enumerate(evidence.entries)}
    last: dict[str, int] = {}
    for (entry_id, event_id), count in collections.Counter(evidence.heard).items():
        if count > 1:
            yield Finding("subscription", "duplicated", event_id, f"{entry_id} came {count} times")
        if (entry_id, event_id) in places:
            place, key = places.pop((entry_id, event_id))
            if place < last.get(key, 0):
                yield Finding("subscription", "out_of_order", event_id, f"{entry_id} came after a later entry of {key}")
            last[key] = place
        elif not evidence.may_be_lost(entry_id):
            yield Finding("subscription", "invented", event_id, f"{entry_id} came, but is in no stream")
    for (entry_id, event_id), (_, key) in places.items():
        yield Finding("subscription", "lost", event_id, f"{entry_id} of {key} never came")
