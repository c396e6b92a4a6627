"""Finds lost, duplicated and reordered events in the log of a channel.

A *witness* is a list of events in their order: what the outbox has, or what another player has got. If a witness has
A, B, C, and a player has got A and C in one subscription, it has lost B. If it subscribed again in between, the kind of
that subscription decides.

Recorded and direct events are verified separately, because a durable stream keeps no order between the two kinds.

A durable stream recovers only recorded events. A missing event is not lost if it is "announced" (the player was told to
reload), "live_only" (not recoverable), "replaced" (by a newer one) or "unreached" (the player never reconnected).
It is "replaced_in_subscribe" if it was among the events with which a subscribe catches up, and a newer one followed.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.hub.rooms.positions import entry_id_of
from zzol_relay.loadtest.game.log import ChannelLog, LoggedEvent, Membership, Segment
from zzol_relay.loadtest.sql.recorded import PublishedRow

_OUTSIDE = -1
"""The number of the segment before a player's first one."""
_FLAWS = {"lost": "did not get", "duplicated": "got a second time", "inverted": "got too late"}
_MAX_EXAMPLES = 3


@dataclasses.dataclass(slots=True)
class Findings:
    """The verification counts.

    ``hidden`` counts by type the expected recorded events, if no player has ever received that type.
    """

    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    hidden: Counter[str] = dataclasses.field(default_factory=Counter)
    examples: list[str] = dataclasses.field(default_factory=list)


class _Gap(NamedTuple):
    """An event that a player lacks. It belongs somewhere from the segment ``first`` to the segment ``last``."""

    event: LoggedEvent
    first: int
    last: int


class Verifier:
    """Verifies one channel against the events known at construction, so a game that is never idle gets a verdict too.

    ``outbox`` has the channel's rows, or is None if they are unknown. ``visible_types`` has the types that any player
    has got.
    In the times ``in_doubt``, Redis may have lost direct events that only some of the hubs had read.
    """

    def __init__(
        self,
        channel: str,
        log: ChannelLog,
        outbox: Sequence[PublishedRow] | None,
        visible_types: Collection[str],
        in_doubt: Sequence[tuple[float, float]] = (),
    ) -> None:
        self._in_doubt = in_doubt
        self._channel = channel
        self._log = log
        self._knows_outbox = outbox is not None
        self._hidden: set[LoggedEvent] = set()
        self._during_load: set[LoggedEvent] = set()
        by_sequence: dict[int, LoggedEvent] = {}
        for row in outbox or ():
            is_hidden = row.type not in visible_types
            # One from before the load may be older than every player.
            if is_hidden and not row.during_load:
                continue
            event = by_sequence[row.sequence] = log.event(row.id, row.type, row.sequence)
            if is_hidden:
                self._hidden.add(event)
            if row.during_load:
                self._during_load.add(event)
        for event in log.events.values():
            # A direct event may carry the sequence of the recorded event before it.
            if event.sequence is not None:
                by_sequence.setdefault(event.sequence, event)
        self._sequences = sorted(by_sequence)
        self._in_order = [by_sequence[sequence] for sequence in self._sequences]
        self._recorded = set(self._in_order)
        self._direct = set(log.events.values()) - self._recorded

    def add_to(self, findings: Findings) -> None:
        """Verify what the players have received so far."""
        memberships = self._log.memberships
        witnesses = sorted((_received(membership, self._direct) for membership in memberships), key=len, reverse=True)
        inverted_before = findings.counts["inverted"]
        withheld: set[LoggedEvent] = set()
        for membership in memberships:
            findings.counts["expected"] += len(_received(membership, self._recorded)) + len(
                _received(membership, self._direct)
            )
            for kind, event in itertools.chain(self._repeated_or_late(membership), self._missed(membership, witnesses)):
                if event not in self._hidden or kind in ("duplicated", "inverted"):
                    self._record(findings, kind, membership, event)
                elif kind == "lost":
                    withheld.add(event)
        # Direct events of a durable stream have no offsets, so only the other players can show their order.
        if findings.counts["inverted"] == inverted_before and witnesses:
            positions = {event: position for position, event in enumerate(witnesses[0])}
            for membership in memberships:
                for event in _overtaken((event, positions.get(event)) for event in _received(membership, positions)):
                    self._record(findings, "inverted", membership, event)
        findings.hidden.update(event.type for event in withheld)
        findings.counts["direct"] += len(self._direct)
        if self._sequences and not self._knows_outbox:
            findings.counts["skipped"] += self._sequences[-1] - self._sequences[0] + 1 - len(self._sequences)

    def _record(self, findings: Findings, kind: str, membership: Membership, event: LoggedEvent) -> None:
        findings.counts[kind] += 1
        findings.counts["expected"] += kind not in ("duplicated", "inverted")
        if kind == "lost" and not event.offset and event in self._recorded:
            findings.counts["lost_by_all"] += 1
        if kind in _FLAWS and len(findings.examples) < _MAX_EXAMPLES:
            number = "" if event.sequence is None else f", sequence {event.sequence}"
            findings.examples.append(
                f"For example, {membership.player} in {self._channel} {_FLAWS[kind]}:"
                f" {event.type!r} (id {event.id}{number})."
            )

    def _repeated_or_late(self, membership: Membership) -> Iterator[tuple[str, LoggedEvent]]:
        for events in _between_reloads(membership):
            times = Counter(events)
            for event, count in times.items():
                yield from [("duplicated", event)] * (count - 1)
            late = _overtaken((event, event.sequence) for event in times if event in self._recorded)
            if not self._log.durable:
                late += _overtaken((event, event.offset) for event in times)
            for event in dict.fromkeys(late):
                yield "inverted", event

    def _missed(
        self, membership: Membership, witnesses: Sequence[Sequence[LoggedEvent]]
    ) -> Iterator[tuple[str, LoggedEvent]]:
        got = {event: number for number, segment in enumerate(membership.segments) for event in segment.events}
        # A player that is not in the channel at the end has one more segment, in which it gets nothing.
        end = len(membership.segments) - (membership.state == "inside")
        lacking = (self._recorded | self._direct) - got.keys()
        for witness in (self._in_order, *witnesses):
            if not lacking:
                return
            for gap in _gaps(witness, got, end):
                if gap.event in lacking:
                    lacking.remove(gap.event)
                    if kind := self._kind_of(gap, membership):
                        yield kind, gap.event

    def _kind_of(self, gap: _Gap, membership: Membership) -> str | None:
        """Why the player lacks the event. None if it may have come before the player, or after the player had left."""
        first = gap.first
        for number, segment in enumerate(membership.segments):
            if first < number <= gap.last and self._began_before(segment, gap.event):
                first = number
        if first == _OUTSIDE and membership.before_load and gap.event in self._during_load:
            first = 0
        # Direct events of a durable stream have no offsets, so only the time shows that the player was there.
        if first == _OUTSIDE and gap.event in self._direct and gap.event.known_since > membership.surely_inside_at:
            first = 0
        if first == _OUTSIDE:
            return None
        if gap.last == len(membership.segments):
            return None if membership.state == "left" else "unreached"
        returns = membership.segments[first + 1 : gap.last + 1]
        if any(segment.began == "told" for segment in returns):
            return "announced"
        is_in_doubt = any(since <= gap.event.known_since < until for since, until in self._in_doubt)
        if is_in_doubt and self._log.durable and gap.event in self._direct:
            return "live_only"
        if not returns and self._may_be_replaced_in_subscribe(gap.event, membership.segments[first]):
            return "replaced_in_subscribe"
        if not returns or gap.event in self._recorded:
            return "lost"
        if self._log.durable:
            return "live_only"
        # Clients do not see the mark "latest", with which a newer direct event replaces an older one in a recovery.
        newer = (event for segment in returns for event in segment.events if event.offset >= gap.event.offset)
        return "replaced" if any(event not in self._recorded for event in newer) else "lost"

    def _may_be_replaced_in_subscribe(self, event: LoggedEvent, segment: Segment) -> bool:
        """Whether the hub was right to skip the event, if it has the mark "latest". Clients do not see that mark."""
        if self._log.durable or event in self._recorded:
            return False
        published_at = self._published_by(event)
        # A recovery begins where the player left. Any other segment begins at the position of its subscribe.
        was_away = segment.began == "recovered" and published_at < segment.requested_at
        if was_away or published_at > segment.subscribed_at:
            return False
        newer = (each for each in segment.events if each.offset > event.offset)
        return any(each.type == event.type and each not in self._recorded for each in newer)

    def _published_by(self, event: LoggedEvent) -> float:
        """The latest ``time.monotonic()`` at which the event can have been published.

        Its first arrival is too late a bound if the other players lag, as on a slower server.
        """
        added_at = _redis_time(event)
        return event.known_since if added_at is None else added_at + self._clock_offset

    @functools.cached_property
    def _clock_offset(self) -> float:
        """Our clock minus that of Redis, plus the latency of the channel's fastest delivery."""
        times = ((event.known_since, _redis_time(event)) for event in self._direct)
        return min(arrived_at - added_at for arrived_at, added_at in times if added_at is not None)

    def _began_before(self, segment: Segment, event: LoggedEvent) -> bool:
        """Whether the segment's start offset proves that it began before the event."""
        if segment.began == "recovered":
            return False
        if self._log.durable:
            return event in self._recorded and (event.sequence or 0) > segment.offset
        # A snapshot can hold a recorded event that reaches the stream only later.
        may_be_in_snapshot = segment.has_snapshot and event in self._recorded
        return event.offset > segment.offset and not may_be_in_snapshot


def _redis_time(event: LoggedEvent) -> float | None:
    """When Redis added the event, in seconds on its own clock. None if the offset names no entry."""
    entry_id = entry_id_of(event.offset) if event.offset else None
    return entry_order(entry_id)[0] / 1000 if entry_id else None


def _received(membership: Membership, among: Collection[LoggedEvent]) -> list[LoggedEvent]:
    """The events of ``among`` that the player has received, in arrival order and without duplicates."""
    return list(dict.fromkeys(event for segment in membership.segments for event in segment.events if event in among))


def _between_reloads(membership: Membership) -> Iterator[list[LoggedEvent]]:
    """Split the events at each state reload, after which a player may receive events again."""
    events: list[LoggedEvent] = []
    for segment in membership.segments:
        if segment.began == "told":
            yield events
            events = []
        events += segment.events
    yield events


def _overtaken(ranked: Iterable[tuple[LoggedEvent, int | None]]) -> list[LoggedEvent]:
    """The events that come after one with a higher rank."""
    late = []
    highest = 0
    for event, rank in ranked:
        if rank is not None and rank < highest:
            late.append(event)
        highest = max(highest, rank or 0)
    return late


def _gaps(witness: Sequence[LoggedEvent], got: dict[LoggedEvent, int], end: int) -> Iterator[_Gap]:
    """The events of ``witness`` that the player lacks. ``got`` maps each received event to its segment."""
    before = _OUTSIDE
    lacking: list[LoggedEvent] = []
    for event in witness:
        if event in got:
            yield from (_Gap(each, before, got[event]) for each in lacking)
            before = got[event]
            lacking = []
        else:
            lacking.append(event)
    yield from (_Gap(each, before, end) for each in lacking)
