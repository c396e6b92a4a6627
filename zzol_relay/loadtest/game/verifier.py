"""Find lost, duplicated and reordered events in a channel's log.

Each player's events are compared with *witnesses*: ordered event lists from the outbox or from other players. If a
witness has A, B, C and a player received only A and C within one subscription, the player lost B. If the player
resubscribed in between, the result depends on whether recovery succeeded.

Recorded and direct events are verified separately, because a durable stream doesn't preserve order between the two.

A missing event doesn't count as lost if it is:

- "announced": recovery failed, and the player was told to reload.
- "live_only": it is a direct event that was missed during a reconnect or a Redis fault, and the stream is durable.
  Durable streams recover only recorded events.
- "replaced": a newer direct event may have superseded it during recovery.
- "replaced_in_subscribe": a newer direct event may have superseded it while a new subscription was catching up.
- "unreached": the player never reconnected.
- "unplaced": it may date from before the player subscribed or after it left.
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
"""The segment index that stands for the time before a player first subscribed."""
_FLAWS = {"lost": "missed an event", "duplicated": "received a duplicate", "inverted": "received an event out of order"}
_MAX_EXAMPLES = 3


@dataclasses.dataclass(slots=True)
class Findings:
    """The verification counts.

    ``hidden`` counts the expected recorded events for each type that no player ever received.
    """

    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    hidden: Counter[str] = dataclasses.field(default_factory=Counter)
    examples: list[str] = dataclasses.field(default_factory=list)


class _Gap(NamedTuple):
    """An event that a player is missing, which belongs in one of the segments ``first`` through ``last``."""

    event: LoggedEvent
    first: int
    last: int


class Verifier:
    """Verifies the deliveries in one channel.

    Only events known at construction are expected, so that verification finishes even if the game never goes idle.

    - ``outbox``: the channel's published rows, or None if they are unknown.
    - ``visible_types``: the event types that players should receive. Other types are assumed to be hidden on purpose.
    - ``in_doubt``: time spans in which Redis may have lost direct events that only some hubs had read.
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
        self._before_load: set[LoggedEvent] = set()
        self._during_load: set[LoggedEvent] = set()
        by_sequence: dict[int, LoggedEvent] = {}
        for row in outbox or ():
            is_hidden = row.type not in visible_types
            # An event from before the load may predate every player's join, so don't report it as hidden.
            if is_hidden and not row.during_load:
                continue
            event = by_sequence[row.sequence] = log.event(row.id, row.type, row.sequence)
            if is_hidden:
                self._hidden.add(event)
            if row.during_load:
                self._during_load.add(event)
            else:
                self._before_load.add(event)
        for event in log.events.values():
            # Keep the first event: a direct event may carry the sequence number of the preceding recorded event.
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
        lost: set[LoggedEvent] = set()
        unreceived: set[LoggedEvent] = set()
        received = {event for membership in memberships for segment in membership.segments for event in segment.events}
        for membership in memberships:
            unplaced: set[LoggedEvent] = set()
            findings.counts["expected"] += len(_received(membership, self._recorded)) + len(
                _received(membership, self._direct)
            )
            for kind, event in itertools.chain(self._repeated_or_late(membership), self._missed(membership, witnesses)):
                if kind == "unplaced":
                    unplaced.add(event)
                elif event not in self._hidden or kind in ("duplicated", "inverted"):
                    self._record(findings, kind, membership, event)
                    if kind == "lost":
                        lost.add(event)
                elif kind == "lost":
                    withheld.add(event)
            unreceived |= unplaced - received
            findings.counts["uncertain_subscriptions"] += not unplaced.isdisjoint(received)
        findings.counts["unreceived"] += len(unreceived - withheld - lost)
        # Direct events on a durable stream have no offsets, so their order can only be checked against other players.
        if findings.counts["inverted"] == inverted_before and witnesses:
            positions = {event: position for position, event in enumerate(witnesses[0])}
            for membership in memberships:
                for event in _overtaken((event, positions.get(event)) for event in _received(membership, positions)):
                    self._record(findings, "inverted", membership, event)
        findings.hidden.update(event.type for event in withheld)
        findings.counts["direct"] += len(self._direct)
        if self._sequences and not self._knows_outbox:
            findings.counts["skipped"] += self._sequences[-1] - self._sequences[0] + 1 - len(self._sequences)

    def is_waiting(self, membership: Membership) -> bool:
        """Return whether this player lacks an event that it should receive."""
        direct = [event for event in self._log.events.values() if event in self._direct]
        missed = self._missed(membership, [direct])
        return any(kind in ("lost", "unreached") and event not in self._hidden for kind, event in missed)

    def _record(self, findings: Findings, kind: str, membership: Membership, event: LoggedEvent) -> None:
        findings.counts[kind] += 1
        findings.counts["expected"] += kind not in ("duplicated", "inverted")
        if kind == "lost" and not event.offset and event in self._recorded:
            findings.counts["lost_by_all"] += 1
        if kind in _FLAWS and len(findings.examples) < _MAX_EXAMPLES:
            number = "" if event.sequence is None else f", sequence {event.sequence}"
            findings.examples.append(
                f"For example, {membership.player} in {self._channel} {_FLAWS[kind]}:"
                f" {event.type!r} (ID {event.id}{number})."
            )

    def _repeated_or_late(self, membership: Membership) -> Iterator[tuple[str, LoggedEvent]]:
        for segments in _between_reloads(membership):
            times = Counter(event for segment in segments for event in segment.events)
            for event, count in times.items():
                yield from [("duplicated", event)] * (count - 1)
            late = _overtaken((event, event.sequence) for event in times if event in self._recorded)
            if not self._log.durable:
                offsets = _first_offsets(segments)
                late += _overtaken(offsets.items())
            for event in dict.fromkeys(late):
                yield "inverted", event

    def _missed(
        self, membership: Membership, witnesses: Sequence[Sequence[LoggedEvent]]
    ) -> Iterator[tuple[str, LoggedEvent]]:
        got = {event: number for number, segment in enumerate(membership.segments) for event in segment.events}
        # If the player isn't subscribed at the end, treat its absence as an extra, empty segment.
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
        """Classify a missing event. Return None if the player wasn't meant to receive it."""
        if not membership.segments and membership.state == "left":
            return None
        due = membership.due_at_departure
        if due is not None and gap.last == len(membership.segments):
            if gap.event.id not in due:
                return None
            # The test itself disconnected the player, so judge the gap as if the player had stayed.
            gap = gap._replace(last=gap.last - 1)
        first = gap.first
        for number, segment in enumerate(membership.segments):
            if first < number <= gap.last and self._began_before(segment, gap.event):
                first = number
        if first == _OUTSIDE and membership.before_load and gap.event in self._during_load:
            first = 0
        # Direct events on a durable stream have no offsets, so only timing can show that the player had joined.
        if first == _OUTSIDE and gap.event in self._direct and gap.event.known_since > membership.surely_inside_at:
            first = 0
        if first == _OUTSIDE:
            return None if self._predates(gap.event, membership) else "unplaced"
        if gap.last == len(membership.segments):
            return "unplaced" if membership.state == "left" else "unreached"
        returns = membership.segments[first + 1 : gap.last + 1]
        if any(segment.began == "reloaded" for segment in returns):
            return "announced"
        is_in_doubt = any(since <= gap.event.known_since < until for since, until in self._in_doubt)
        if is_in_doubt and self._log.durable and gap.event in self._direct:
            return "live_only"
        if gap.event in self._recorded:
            return "lost"
        if self._log.durable and returns:
            return "live_only"
        # With several labels, a replaced event can lie inside one recovery, so include the first segment.
        segments = membership.segments[first : gap.last + 1]
        if any(self._may_be_replaced_in_subscribe(gap.event, each) for each in segments):
            return "replaced_in_subscribe"
        return "replaced" if any(self._may_be_replaced_in_recovery(gap.event, each) for each in segments) else "lost"

    def _predates(self, event: LoggedEvent, membership: Membership) -> bool:
        """Return whether the event is known to be older than the load or than the player's first subscription."""
        if not membership.segments or event in self._before_load:
            return True
        segment = membership.segments[0]
        if event.known_since < segment.requested_at:
            return True
        if self._log.durable:
            return event in self._recorded and (event.sequence or 0) <= segment.offset
        return 0 < event.offset <= segment.offset

    def _may_be_replaced_in_subscribe(self, event: LoggedEvent, segment: Segment) -> bool:
        """Return whether the hub could have skipped the event because of ``latest``, which clients can't see."""
        published_at = self._latest_publish_time(event)
        # Only events published during the subscribe qualify. A recovered segment also covers the time the player was
        # away, which must be excluded. Other segments start at the subscribe's own position.
        was_away = segment.began == "recovered" and published_at < segment.requested_at
        if was_away or published_at > segment.subscribed_at:
            return False
        return any(each.type == event.type for each in self._newer_direct_events(event, segment.events))

    def _may_be_replaced_in_recovery(self, event: LoggedEvent, segment: Segment) -> bool:
        """Return whether the segment began with a recovery that included a newer direct event.

        Clients can't see ``latest`` labels, so any such event may have replaced this one. An event that arrived
        after the subscribe reply can't have.
        """
        if self._log.durable or segment.began != "recovered":
            return False
        in_reply = segment.events[: segment.recovered]
        return any(self._newer_direct_events(event, in_reply))

    def _newer_direct_events(self, event: LoggedEvent, among: Iterable[LoggedEvent]) -> Iterator[LoggedEvent]:
        direct = (each for each in among if each not in self._recorded)
        # Direct events on a durable stream have no offsets.
        if self._log.durable:
            return (each for each in direct if each.known_since > event.known_since)
        return (each for each in direct if each.offset > event.offset)

    def _latest_publish_time(self, event: LoggedEvent) -> float:
        """Return an upper bound on when the event was published, in ``time.monotonic()`` time.

        Prefer the Redis timestamp. The first arrival time is too loose a bound if the other players lag, for example
        because they are on a slower server.
        """
        added_at = _redis_time(event)
        return event.known_since if added_at is None else added_at + self._clock_offset

    @functools.cached_property
    def _clock_offset(self) -> float:
        """The local clock minus the Redis clock, plus the latency of the channel's fastest delivery."""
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
    """Return when Redis added the event, in seconds on its clock, or None if the offset encodes no entry ID."""
    entry_id = entry_id_of(event.offset) if event.offset else None
    return entry_order(entry_id)[0] / 1000 if entry_id else None


def _received(membership: Membership, among: Collection[LoggedEvent]) -> list[LoggedEvent]:
    """The events of ``among`` that the player has received, in arrival order and without duplicates."""
    return list(dict.fromkeys(event for segment in membership.segments for event in segment.events if event in among))


def _between_reloads(membership: Membership) -> Iterator[list[Segment]]:
    """Split the segments at each state reload, after which a player may receive events again."""
    segments: list[Segment] = []
    for segment in membership.segments:
        if segment.began == "reloaded":
            yield segments
            segments = []
        segments.append(segment)
    yield segments


def _first_offsets(segments: Iterable[Segment]) -> dict[LoggedEvent, int]:
    """Map each event, in arrival order, to the offset that it had in the first of these segments that contains it."""
    offsets: dict[LoggedEvent, int] = {}
    for segment in segments:
        for event in segment.events:
            offsets.setdefault(event, segment.other_offsets.get(event, event.offset))
    return offsets


def _overtaken(ranked: Iterable[tuple[LoggedEvent, int | None]]) -> list[LoggedEvent]:
    """Return the events that arrived after a higher-ranked event."""
    late = []
    highest = 0
    for event, rank in ranked:
        if rank is not None and rank < highest:
            late.append(event)
        highest = max(highest, rank or 0)
    return late


def _gaps(witness: Sequence[LoggedEvent], got: dict[LoggedEvent, int], end: int) -> Iterator[_Gap]:
    """Yield a gap for each ``witness`` event that the player missed. ``got`` maps received events to segments."""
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
