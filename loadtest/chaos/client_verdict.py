"""Verify what the hubs' clients received.

A client of a durable stream loads its room once and then receives every recorded event, unless the database loses
commits. A client of an ordinary stream may be told to reload. It must miss nothing within a *span* (the time from one
load to the next), and must not receive old events after a reload. The same rules apply to players and their room's
taps.

Setbacks change little here: within a span, sequence numbers must be consecutive, whether or not the events survived.

An *epoch* identifies the history in which a client's offsets are valid. See ``__init__.py`` for the other terms.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Iterator, Sequence

from loadtest.chaos.accounts import Case, Remark
from loadtest.chaos.delivery import arrivals, direct_in_order, repeat_of
from loadtest.chaos.facts import Client, Direct, Finding, Got, Span, during, time_of
from loadtest.chaos.history import History, Version
from loadtest.chaos.shared import TAPS
from loadtest.harness.excuses import Excuse
from zzol_relay.base.events.entry_ids import entry_order

__all__ = ["verify_clients"]

_ReceivedEvents = dict[int, tuple[Version, Got]]
"""The recorded events that a client has received, by sequence number."""


def verify_clients(history: History) -> Iterator[Remark]:
    """Verify all clients, reporting at most one violation per client and event."""
    evidence = history.evidence
    of_taps = History(dataclasses.replace(evidence, direct=[evidence.taps]))
    peers = _Peers(evidence.clients)
    for client in evidence.clients:
        is_player = client.channel.startswith(f"{TAPS}:")
        verifier = _ClientVerifier(of_taps if is_player else history, peers, client)
        reported: set[str] = set()
        for remark in verifier.remarks(is_player):
            if isinstance(remark, Finding) and remark.event_id:
                if remark.event_id in reported:
                    continue
                reported.add(remark.event_id)
            yield remark


class _Peers:
    """The entry IDs that clients of ordinary streams received, by event ID and then by epoch."""

    def __init__(self, clients: Sequence[Client]) -> None:
        self.entries: dict[str, dict[str, str]] = collections.defaultdict(dict)
        for client in clients:
            for span in client.spans:
                for got in span.events:
                    if got.entry_id and span.epoch:
                        self.entries[got.event_id][span.epoch] = got.entry_id


class _ClientVerifier:
    """Verifies one client in one channel."""

    def __init__(self, history: History, peers: _Peers, client: Client) -> None:
        self._history = history
        self._evidence = history.evidence
        self._peers = peers
        self._client = client
        self._path = "durable_client" if client.durable else "ordinary_client"
        self._last_load = client.spans[-1].began if client.spans else -math.inf

    def remarks(self, is_player: bool) -> Iterator[Remark]:
        client = self._client
        if is_player:
            yield from self._as_player()
        if not client.subscribed:
            yield Finding(self._path, "stuck", "", f"{client.name} is not subscribed to {client.channel}")
        if client.durable:
            yield from self._needless_loads()
        yield from self._once_in_order()
        for span in client.spans:
            yield from self._wrong(span)
            yield from self._missed_recorded(span)
            if client.durable:
                yield from self._direct_in_order(span)
            else:
                yield from self._entries_in_order(span)
                yield from self._missed_entries(span)
        yield from self._excused_misses()

    def _as_player(self) -> Iterator[Finding]:
        """Verify tap order and presence.

        Each player's acknowledged taps must arrive in order. The final presence reply must list exactly the clients in
        the room.
        """
        client = self._client
        sent = self._evidence.sent
        for span in client.spans:
            last: dict[str, int] = {}
            for tap, _, _ in span.events:
                player, number = tap.split("/")
                if tap in sent and sent[tap].outcome == "acknowledged":
                    if int(number) < last.get(player, 0):
                        yield self._finding(span, "out_of_order", tap, f"got it after #{last[player]}")
                    last[player] = int(number)
        there = sorted(each.id for each in self._evidence.clients if each.channel == client.channel)
        if sorted(client.present) != there:
            yield Finding(self._path, "stuck", "", f"{client.name} sees {sorted(client.present)}, not {there}")

    # Reloads of durable rooms

    def _needless_loads(self) -> Iterator[Finding]:
        """Find unjustified reloads.

        Only these causes can occur in a run: lost commits, a restart of the database that the relay can't tell from a
        restore, and an offset above the channel's last sequence number.

        Until the relay has reconciled the setbacks, the hubs and the database disagree, so a client's position may be
        rejected several times. A position obtained later may be rejected only because of a new epoch.
        """
        evidence = self._evidence
        settled = max(map(evidence.settled_at, evidence.setbacks), default=-math.inf)
        calm_from = max(settled, evidence.last_noticed)
        late_epochs = self._late_epochs()
        new_epochs = 0
        for before, span in itertools.pairwise(self._client.spans):
            is_after_a_setback = self._is_after_a_setback(span)
            allowed = self._possible_restores_before(span) + (late_epochs if is_after_a_setback else 0)
            if not allowed:
                yield self._finding(span, "lost", "", "had to load its room again, without a setback")
                continue
            # If the connection drops while the SDK is fetching a position, the SDK discards it and fetches another.
            if not (before.events or before.epoch):
                continue
            if is_after_a_setback and (before.began <= calm_from or self._may_be_ahead_of_database(before)):
                continue
            is_same_epoch = bool(span.epoch) and span.epoch == before.epoch
            if is_same_epoch:
                yield self._finding(span, "lost", "", f"had to load its room again, within the epoch {span.epoch}")
            elif new_epochs < allowed:
                new_epochs += 1
            else:
                yield self._finding(span, "lost", "", "had to load its room more often than the setbacks explain")

    def _late_epochs(self) -> int:
        """Return how many new epochs a client may still see if it loaded its room after the setbacks were settled."""
        evidence = self._evidence
        unsettled = [(one.since, evidence.settled_at(one)) for one in evidence.setbacks]
        # Always allow one, because a hub or backend may have read the position arbitrarily long before the load.
        count = 1
        # Allow another if the relay detected a setback again later. It stores the detection time first, and starts the
        # new epoch only after listing the undone events.
        if all(settled < evidence.last_noticed for _, settled in unsettled):
            count += 1
        # If Redis lost data before reconciliation, the operator runs ``database-restored``, which starts another epoch.
        if any(during(evidence.lossy, since, settled) for since, settled in unsettled):
            count += 1
        return count

    def _possible_restores_before(self, span: Span) -> int:
        """Return how many new epochs the relay may have started because it couldn't rule out a restore."""
        return sum(time <= span.began for time in self._evidence.possible_restores) if self._client.durable else 0

    def _may_be_ahead_of_database(self, span: Span) -> bool:
        """Return whether the client's offset may exceed the channel's last sequence number in the database.

        An undone entry can put a client or its hub ahead of the database until the lost numbers have all been reused.
        """
        position = max([span.after or 0, *(got.offset for got in span.events)])
        last_lost = self._history.last_lost_sequence(self._client.channel)
        return last_lost > 0 and position <= last_lost

    # Received events

    def _wrong(self, span: Span) -> Iterator[Remark]:
        """Find events that the client should never have received, or that its loaded state already included."""
        evidence = self._evidence
        for got in span.events:
            version = self._version(got)
            direct = evidence.sent.get(got.event_id)
            event = version or direct
            is_undone = version is not None and self._history.is_undone(got.event_id, version.sequence)
            if event is None or not (direct or is_undone or got.event_id in evidence.committed):
                yield self._finding(span, "invented", got.event_id, "got an event that was not committed")
            elif direct and direct.outcome == "refused":
                yield self._finding(span, "invented", got.event_id, "got an event that was refused")
            elif event.channel != self._client.channel:
                yield self._finding(span, "invented", got.event_id, f"got an event of {event.channel}")
            elif self._client.durable and got.offset != (version.sequence if version else 0):
                about = f"got {version or 'a direct event'} with the offset {got.offset}"
                yield self._finding(span, "invented", got.event_id, about)
            elif version and self._is_in_state(span, version):
                yield self._finding(span, "duplicated", got.event_id, f"got {version} as news")
            elif version and is_undone:
                yield self._undone(span, version)
            elif version or not self._client.durable:
                yield self._case(got.event_id)

    def _is_in_state(self, span: Span, version: Version) -> bool:
        """Return whether the state that the client loaded already includes the event.

        Without a snapshot, that is certain only if Redis had lost the event before the client joined.
        """
        if span.after is not None:
            return version.sequence <= span.after
        row = self._evidence.rows.get(version.event_id)
        if row is None or not row.first_entry_id:
            return False
        return any(time_of(row.first_entry_id) < began and over < span.began for began, over in self._evidence.lossy)

    def _undone(self, span: Span, version: Version) -> Remark:
        """Verify the delivery of an undone event.

        A client may receive one until the relay has reconciled the setback, but must then reload its room.
        """
        for setback in self._history.lost_in(version.event_id, version.sequence):
            if span.began <= self._evidence.settled_at(setback) and setback.began <= self._last_load:
                return self._case(version.event_id, Excuse.UNDONE)
        return self._finding(span, "invented", version.event_id, f"got the undone {version}, and has kept it")

    def _once_in_order(self) -> Iterator[Remark]:
        """Check for duplicates and reordering within a span, and against what the client kept from earlier spans."""
        copies: dict[str, list[str]] = collections.defaultdict(list)
        kept: _ReceivedEvents = {}
        for span in self._client.spans:
            kept = {number: each for number, each in kept.items() if not self._was_discarded_by_reload(span, each[0])}
            kept_up_to = max(kept, default=0)
            of_span: _ReceivedEvents = {}
            reached = 0
            for got in span.events:
                version = self._version(got)
                if version is None:
                    of_event = copies[got.event_id]
                    of_event.append(got.entry_id)
                    if len(of_event) > 1:
                        yield repeat_of(self._evidence, self._path, self._client.name, got.event_id, of_event)
                    continue
                if version.sequence <= max(reached, kept_up_to) and self._may_reuse_sequences(span):
                    of_span = self._still_valid(of_span, version)
                    kept = self._still_valid(kept, version)
                    reached = max(of_span, default=0)
                    kept_up_to = max(kept, default=0)
                if version.sequence in of_span:
                    yield self._finding(span, "duplicated", got.event_id, f"got {version} again")
                elif version.sequence < reached:
                    yield self._finding(span, "out_of_order", got.event_id, f"got {version} after #{reached}")
                elif version.sequence <= kept_up_to:
                    yield self._old(span, version, got, kept)
                of_span[version.sequence] = version, got
                reached = max(reached, version.sequence)
            kept |= of_span

    def _may_reuse_sequences(self, span: Span) -> bool:
        """Return whether sequence numbers may legitimately go backward within this span.

        If Redis has lost a channel's last sequence number, it accepts reused numbers until the relay detects the
        setback.
        """
        evidence = self._evidence
        is_told_later = span.began < self._last_load and not self._client.durable
        unsettled = [one for one in evidence.setbacks if span.began <= evidence.settled_at(one)]
        return is_told_later and any(during(evidence.lossy, one.since, span.began) for one in unsettled)

    def _still_valid(self, had: _ReceivedEvents, later: Version) -> _ReceivedEvents:
        return {number: each for number, each in had.items() if not self._history.is_void_before(each[0], later)}

    def _was_discarded_by_reload(self, span: Span, version: Version) -> bool:
        """Return whether this span's reload discarded an event that the client had."""
        if not (self._is_after_a_setback(span) or self._possible_restores_before(span)):
            return False
        if span.after is not None and self._client.durable:
            # Even a surviving event may be discarded: the backend may have read the position long ago, or a pause may
            # be holding back events that another hub has already delivered.
            return version.sequence > span.after
        lost_in = self._history.lost_in(version.event_id, version.sequence)
        is_lost = any(version.created < setback.over and setback.began <= span.began for setback in lost_in)
        return is_lost or (version.event_id, version.sequence) in self._history.slips

    def _old(self, span: Span, version: Version, got: Got, kept: _ReceivedEvents) -> Remark:
        """Verify an event that is no newer than those the client had before it reloaded its room."""
        before = kept.get(version.sequence)
        former_entry_id = before[1].entry_id if before else ""
        is_new_entry = got.entry_id not in ("", former_entry_id)
        if is_new_entry and self._history.was_sending_forgotten(got.event_id, got.entry_id, former_entry_id):
            return self._case(got.event_id, Excuse.FORGOTTEN_SENDING)
        if before is not None:
            return self._finding(span, "duplicated", got.event_id, f"got {version} again")
        return self._finding(span, "out_of_order", got.event_id, f"got {version} after #{max(kept)}")

    def _direct_in_order(self, span: Span) -> Iterator[Remark]:
        """Check the order of a durable stream's direct events relative to each other.

        They aren't ordered relative to recorded events, which the hub may read from the outbox instead of Redis.
        """
        sent = self._evidence.sent
        direct = [sent[got.event_id] for got in span.events if got.event_id in sent]
        got = [(one.entry_id, one.event_id) for one in direct if one.entry_id and not one.repeated]
        yield from direct_in_order(self._evidence, self._path, self._client.name, arrivals(got))

    def _entries_in_order(self, span: Span) -> Iterator[Finding]:
        """Check that entry IDs never decrease.

        On an ordinary stream, a Redis data loss ends the span, so the events within a span must be in stream order.
        """
        reached = "0-0"
        for got in span.events:
            if not got.entry_id:
                continue
            if entry_order(got.entry_id) < entry_order(reached):
                yield self._finding(span, "out_of_order", got.event_id, f"got {got.entry_id} after {reached}")
            else:
                reached = got.entry_id

    # Missing events

    def _missed_recorded(self, span: Span) -> Iterator[Remark]:
        """Find the recorded events that the span skipped, and those missing from its end if it is still open."""
        history = self._history
        had: _ReceivedEvents = {
            version.sequence: (version, got) for got in span.events if (version := self._version(got))
        }
        if had:
            first, _ = had[min(had)]
            yield from self._missed_at_start(span, first)
        for lower, higher in itertools.pairwise(sorted(had)):
            _, previous = had[lower]
            following, _ = had[higher]
            for skipped in range(lower + 1, higher):
                version = history.before(following, skipped)
                if version and not self._was_sent_before(span, version, previous):
                    yield self._skipped(span, version, following)
        if self._is_open(span):
            for version in history.surviving_in(self._client.channel):
                if version.sequence > max(had, default=0) and self._is_new(span, version):
                    yield self._finding(span, "lost", version.event_id, f"never got {version}")

    def _missed_at_start(self, span: Span, first: Version) -> Iterator[Remark]:
        for skipped in range(first.sequence - 1, span.after or 0, -1):
            version = self._history.before(first, skipped)
            if version is None or not self._is_new(span, version):
                return
            yield self._skipped(span, version, first)

    def _is_new(self, span: Span, version: Version) -> bool:
        """Return whether the event is newer than the client's snapshot.

        Without a snapshot, the event is new if it was recorded or first published after the client loaded its room.
        """
        if span.after is not None:
            return version.sequence > span.after
        first_sent = self._history.first_sent(version.event_id, version.sequence)
        return version.created > span.began or span.began < first_sent < math.inf

    def _was_sent_before(self, span: Span, version: Version, previous: Got) -> bool:
        """Return whether a skipped event was first published before the client joined.

        A client without a snapshot doesn't receive such an event. That explains a gap only if ``previous``, the event
        before the gap, was published later than the skipped one.
        """
        if span.after is not None or not previous.entry_id:
            return False
        return self._history.first_sent(version.event_id, version.sequence) < min(
            span.began, time_of(previous.entry_id)
        )

    def _skipped(self, span: Span, version: Version, following: Version) -> Remark:
        """Classify a skipped event as lost or excused.

        It is excused if ``following`` slipped in ahead of it and the client later reloaded its room.
        """
        slip = self._history.slip_ahead_of(following, version)
        if slip and span.began < self._last_load and span.began <= self._evidence.settled_at(slip.setback):
            return self._case(version.event_id, Excuse.SLIPPED_IN)
        return self._finding(span, "lost", version.event_id, f"never got {version}")

    def _missed_entries(self, span: Span) -> Iterator[Remark]:
        """Find the stream entries that are missing from the span.

        This includes entries that Redis lost, because the client must be told to reload before it gets a later event.
        """
        have = {got.event_id for got in span.events}
        with_entry = [got for got in span.events if got.entry_id]
        of_direct = [got.entry_id for got in with_entry if got.event_id in self._evidence.sent]
        first = min(of_direct, key=entry_order, default="")
        last = max((got.entry_id for got in with_entry), key=entry_order, default="0-0")
        until = math.inf if self._is_open(span) else time_of(last)

        for direct in self._direct:
            if direct.event_id in have:
                continue
            # A player isn't told its tap's entry ID, so use the ID that other clients received.
            entry_id = self._peers.entries[direct.event_id].get(span.epoch) or direct.entry_id
            is_known = bool(entry_id) and not direct.repeated
            is_after_first = is_known and bool(first) and entry_order(entry_id) > entry_order(first)
            is_before_last = is_known and entry_order(entry_id) < entry_order(last)
            if (is_after_first or direct.sent > span.began) and (is_before_last or direct.answered < until):
                about = f"the direct event {entry_id}"
                yield self._classify_missing(span, direct.event_id, about, direct.sent, direct.answered)

        # If only direct events follow a missing recorded event, there is no gap in the sequence numbers to reveal it.
        reached = max((version.sequence for got in span.events if (version := self._version(got))), default=0)
        for version in self._history.surviving_in(self._client.channel):
            if version.sequence > reached and self._is_new(span, version):
                sent = self._history.first_sent(version.event_id, version.sequence)
                if span.began < sent < until:
                    yield self._classify_missing(span, version.event_id, str(version), sent, sent)

    def _classify_missing(self, span: Span, event_id: str, what: str, since: float, until: float) -> Remark:
        """Classify a missing event as lost, or as published to the other Redis.

        While two servers are in use, a client receives entries from only one. Clients in the same epoch read the same
        server, so there is no excuse if one of them received the event.
        """
        was_in_reach = span.epoch in self._peers.entries[event_id] or self._is_on_redis_of(span, event_id)
        if during(self._evidence.split, since, until) and not was_in_reach:
            return self._case(event_id, Excuse.OTHER_REDIS)
        return self._finding(span, "lost", event_id, f"never got {what}")

    def _is_on_redis_of(self, span: Span, event_id: str) -> bool:
        """Return whether the test saw this direct event on the Redis server that supplied all of the span's entries."""
        evidence = self._evidence
        direct = evidence.sent.get(event_id)
        side = evidence.redis_of.get((direct.entry_id, event_id)) if direct else None
        sides = {evidence.redis_of.get((got.entry_id, got.event_id)) for got in span.events}
        return side is not None and sides - {None} == {side}

    def _excused_misses(self) -> Iterator[Case]:
        """Yield the events that the client was allowed to miss after joining. These affect only the coverage counts."""
        client = self._client
        if not client.spans:
            return
        have = {got.event_id for span in client.spans for got in span.events}
        for version in self._history.surviving_in(client.channel):
            is_between_loads = self._is_new(client.spans[0], version) and not self._is_new(client.spans[-1], version)
            if is_between_loads and version.event_id not in have:
                yield self._case(version.event_id, Excuse.RELOADED)
        for direct in self._direct:
            if direct.sent < client.spans[0].began or direct.event_id in have:
                continue
            if client.durable:
                yield self._case(direct.event_id, Excuse.NOT_RECOVERED)
            elif direct.sent < self._last_load:
                yield self._case(direct.event_id, Excuse.RELOADED)

    @functools.cached_property
    def _direct(self) -> list[Direct]:
        sent = self._evidence.sent.values()
        return [one for one in sent if one.channel == self._client.channel and one.outcome == "acknowledged"]

    def _version(self, got: Got) -> Version | None:
        return self._history.version_of(got.event_id, got.entry_id, got.offset)

    def _is_open(self, span: Span) -> bool:
        return self._client.subscribed and span is self._client.spans[-1]

    def _is_after_a_setback(self, span: Span) -> bool:
        return any(setback.began <= span.began for setback in self._evidence.setbacks)

    def _case(self, event_id: str, excuse: Excuse | None = None) -> Case:
        return Case(self._path, f"{self._client.name} {self._client.channel}", event_id, excuse)

    def _finding(self, span: Span, kind: str, event_id: str, about: str) -> Finding:
        loaded = f"it loaded {self._client.channel} at {span.began:.3f}"
        if span.after is not None:
            loaded += f", up to #{span.after}"
        return Finding(self._path, kind, event_id, f"{self._client.name} {about}; {loaded}")
