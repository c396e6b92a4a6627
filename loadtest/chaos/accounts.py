"""Measure verification coverage: how many of each reader's events were verified ("judged") or excused.

See ``__init__.py`` for the terms.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from loadtest.chaos.facts import Finding
from loadtest.chaos.shared import MIN_UNDONE_EVENTS

__all__ = ["Account", "Case", "Excuse", "Remark", "Topic", "count", "coverage_gaps", "uses"]

Topic = tuple[str, Literal["recorded", "direct"]]
"""A delivery path (a row of the verdict), and a kind of event."""

_MIN_VERIFIED_EVENTS = 20
_MIN_VERIFIED_SHARES = {
    "consumer": 0.5,
    "webhook": 0.5,
    "subscription": 0.5,
    "projection": 0.5,
    "durable_client": 0.25,
    "ordinary_client": 0.25,
}
"""The minimum share of each reader's events to verify. It is lower for clients, which go offline on purpose."""


class Excuse(enum.Enum):
    """An allowed anomaly: a reason why an event may be missing, late, repeated or undone.

    Each value consists of a label for the report, the manual page that allows the anomaly, and a quote from that page.
    ``loadtest/README.md`` has the exact conditions.
    """

    LOST_BY_REDIS = (
        "lost by Redis",
        "running/failovers.md",
        "If Redis loses a direct event, it's gone, even for consumers",
    )
    OTHER_REDIS = (
        "on the other Redis",
        "running/failovers.md",
        "receives direct events only from the server it's connected to",
    )
    REPEATED_BY_SENDER = (
        "repeated by its sender",
        "running/failovers.md",
        "retry it with `once=True`, it can arrive twice",
    )
    OLDER_COPY = (
        "back with an older copy",
        "running/failovers.md",
        "After Redis data loss, a direct event can arrive late",
    )
    HANDLING_LOST = (
        "handling lost",
        "running/failovers.md",
        "A direct event is handled again only if Redis still has it",
    )
    TRIMMED = (
        "trimmed",
        "running/failovers.md",
        "resends only events that are within the stream's retention period",
    )
    LOST_IN_THE_SWITCH = (
        "lost in a change of shards",
        "running/scaling.md",
        "After a loss during the switch, the moved events are not sent again",
    )
    RELOADED = ("told to load again", "concepts/guarantees.md", "and must reload its state")
    NOT_RECOVERED = (
        "not recovered on a durable stream",
        "concepts/guarantees.md",
        "Direct events on a [durable stream]",
    )
    UNDONE = (
        "undone",
        "running/failovers.md",
        "Clients, subscriptions, projections and webhooks may already have received it",
    )
    SLIPPED_IN = (
        "slipped in",
        "concepts/rare-limits.md",
        "If the third, the new 6, reaches Redis first, Redis accepts it",
    )
    RECORDED_AGAIN = (
        "recorded again",
        "concepts/rare-limits.md",
        "A subscription receives the event again, unless its channel has no key. A projection applies it only once",
    )
    SENT_AGAIN = (
        "trimmed and sent again",
        "concepts/rare-limits.md",
        "other readers see it reappear after newer events",
    )
    FORGOTTEN_SENDING = (
        "sending forgotten",
        "concepts/rare-limits.md",
        "if Redis has lost the event and the database doesn't know that it was sent",
    )
    GONE_BEFORE_THE_LOOK = (
        "gone before the relay looked",
        "running/failovers.md",
        "Redis trimmed or lost it before that comparison",
    )
    BEFORE_THE_SUBSCRIPTION = (
        "older than the subscription",
        "concepts/rare-limits.md",
        "A subscription skips a repaired event that was first sent before the subscription started",
    )
    LEFT_BEHIND = (
        "left behind in a move",
        "running/failovers.md",
        "After a move to another Redis, a projection includes only those events",
    )

    def __init__(self, title: str, page: str, words: str) -> None:
        self.title = title
        self.page = page
        self.words = words

    def __str__(self) -> str:
        return self.title


class Case(NamedTuple):
    """A coverage record for one event at one reader.

    If there is no excuse, the event was verified, meaning that the verdict would have noticed its absence.
    """

    path: str
    who: str
    event_id: str
    excuse: Excuse | None = None


Remark = Finding | Case


@dataclasses.dataclass(frozen=True, slots=True)
class Account:
    """The verified and excused counts for one topic. An event counts once for each client or process."""

    judged: int = 0
    excused: Mapping[Excuse, int] = dataclasses.field(default_factory=dict)


def count(cases: Iterable[Case], direct: Collection[str]) -> dict[Topic, Account]:
    """Count the cases by topic.

    ``direct`` has the IDs of the direct events. An excused event doesn't also count as verified.
    """
    excuses: dict[Topic, dict[tuple[str, str], Excuse | None]] = collections.defaultdict(dict)
    for case in cases:
        of_topic = excuses[case.path, "direct" if case.event_id in direct else "recorded"]
        of_topic[case.who, case.event_id] = of_topic.get((case.who, case.event_id)) or case.excuse

    accounts = {}
    for topic, of_topic in excuses.items():
        excused = collections.Counter(excuse for excuse in of_topic.values() if excuse)
        accounts[topic] = Account(judged=len(of_topic) - excused.total(), excused=dict(excused.most_common()))
    return accounts


def uses(accounts: Mapping[Topic, Account]) -> dict[Excuse, int]:
    """Return how many events each excuse covered across all readers, including excuses that were never used."""
    return {excuse: sum(account.excused.get(excuse, 0) for account in accounts.values()) for excuse in Excuse}


def coverage_gaps(
    accounts: Mapping[Topic, Account], expected: Iterable[Topic], margin: float = 0.0
) -> Iterator[Finding]:
    """Yield a finding for each ``expected`` topic in which too few events were verified.

    ``margin`` is added to the share of events that must be verified.
    """
    for path, events in expected:
        account = accounts.get((path, events), Account())
        excused = sum(account.excused.values())
        minimum = MIN_UNDONE_EVENTS if path == "undone" else _MIN_VERIFIED_EVENTS
        if path in _MIN_VERIFIED_SHARES:
            share = _MIN_VERIFIED_SHARES[path] + margin
            minimum = max(minimum, round(share * (account.judged + excused)))
        if account.judged < minimum:
            about = f"the run has judged too little: {account.judged} {events} events instead of {minimum}"
            yield Finding(path, "unjudged", "", f"{about}, and has excused {excused}")
