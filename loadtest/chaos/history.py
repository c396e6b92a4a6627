"""Reconstruct each recorded event's history: its stream entries, and how setbacks affected it.

A *version* is an event paired with a sequence number. Most events have one version. A scheduled event has two if the
database lost its row and it was recorded again under a different number. See ``__init__.py`` for the other terms.
"""

from __future__ import annotations

import collections
import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from loadtest.chaos.facts import MILLISECOND, Entry, Evidence, Listed, Row, Setback, during, time_of
from zzol_relay.base.events.entry_ids import entry_order

__all__ = ["History", "Slip", "Version"]


class Version(NamedTuple):
    event_id: str
    sequence: int
    channel: str
    created: float

    def __str__(self) -> str:
        return f"{self.channel}#{self.sequence}"


class Slip(NamedTuple):
    """Describes a new event that followed an undone one into the stream before ``setback`` was reconciled.

    ``stays`` is true if Redis may have lost the undone entry before the relay looked for it. In that case, the relay
    wouldn't resend the new event in the right order.
    """

    setback: Setback
    stays: bool


class History:
    """Answers questions about the evidence, without deciding which anomalies are allowed."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence

    def lost_in(self, event_id: str, sequence: int | None) -> list[Setback]:
        """Return the setbacks that lost this version."""
        setbacks = self.evidence.setbacks
        return [one for one in setbacks if event_id in one.lost and one.lost[event_id].sequence == sequence]

    def is_undone(self, event_id: str, sequence: int | None) -> bool:
        """Return whether the database has permanently lost this version.

        An event that was recorded again with the same sequence number isn't undone.
        """
        row = self.evidence.rows.get(event_id)
        has_row = row is not None and row.sequence == sequence
        return not has_row and bool(self.lost_in(event_id, sequence))

    def version_of(self, event_id: str, entry_id: str, sequence: int | None) -> Version | None:
        """Return the event's version that matches the entry ID or, if that is empty, the sequence number.

        Fall back to the latest version if none matches. Return None if the event was never recorded.
        """
        rows = [one.lost[event_id] for one in self.evidence.setbacks if event_id in one.lost]
        if event_id in self.evidence.rows:
            rows.append(self.evidence.rows[event_id])
        if not rows:
            return None
        if entry_id:
            # A process may still publish a version that the database has lost, but not once the event is recorded
            # again. The entry therefore belongs to the latest version created before it.
            fitting = [row for row in rows if row.created <= time_of(entry_id)]
        else:
            fitting = [row for row in rows if row.sequence == sequence]
        return _version(event_id, fitting[-1] if fitting else rows[-1])

    def before(self, later: Version, sequence: int) -> Version | None:
        """Return the version that held this lower sequence number when ``later`` was recorded."""
        versions = self._by_number.get((later.channel, sequence), ())
        older = [one for one in versions if one.created <= later.created] or versions
        return max(older, key=lambda one: one.created, default=None)

    def surviving(self, event_id: str) -> Version:
        """Return the version of this event that is in the database at the end of the run."""
        return _version(event_id, self.evidence.rows[event_id])

    def surviving_in(self, channel: str) -> Sequence[Version]:
        """Return the channel's versions that are in the database at the end of the run."""
        return self._surviving.get(channel, ())

    def entries_of(self, event_id: str, sequence: int) -> Sequence[str]:
        """Return the IDs of all observed entries of this version, oldest first."""
        return self._entries.get((event_id, sequence), ())

    def first_sent(self, event_id: str, sequence: int, since: float = 0.0) -> float:
        """Return the time of this version's first entry at or after ``since``, or infinity if there is none."""
        times = map(time_of, self.entries_of(event_id, sequence))
        return next((at for at in times if at >= since), math.inf)

    def seen_entries(self) -> Iterator[Entry]:
        """Iterate over every entry that the test or the subscriber read, including duplicates."""
        evidence = self.evidence
        return itertools.chain(evidence.entries, evidence.heard_entries, *evidence.earlier)

    @functools.cached_property
    def ever_listed(self) -> list[Listed]:
        """Every row that was ever on the list of undone events, including rows that a later setback erased."""
        return [*self.evidence.listed, *(listed for setback in self.evidence.setbacks for listed in setback.listed)]

    @functools.cached_property
    def slips(self) -> dict[tuple[str, int], list[Slip]]:
        """The slips of new events that continued the numbering of undone ones, by (event ID, sequence number).

        An event can have slips for several setbacks if no worker ran between them.
        """
        evidence = self.evidence
        slips: dict[tuple[str, int], list[Slip]] = {}
        for setback in evidence.setbacks:
            last_undone: dict[str, Entry] = {}
            for entry in evidence.heard_entries:
                undone = last_undone.get(entry.channel)
                if entry.sequence is None:
                    continue
                if entry.event_id in setback.lost and self.is_undone(entry.event_id, entry.sequence):
                    last_undone[entry.channel] = entry
                elif undone is not None:
                    continues_its_numbers = entry.sequence > (undone.sequence or 0)
                    if not continues_its_numbers and self._ends_the_slipping(entry, setback):
                        del last_undone[entry.channel]
                    if continues_its_numbers and time_of(entry.id) < evidence.settled_at(setback):
                        stays = evidence.reconciliation_may_have_missed(
                            undone.channel, undone.id, undone.event_id, setback
                        )
                        slips.setdefault((entry.event_id, entry.sequence), []).append(Slip(setback, stays))
        return slips

    def _ends_the_slipping(self, entry: Entry, setback: Setback) -> bool:
        """Return whether no more events can slip in after this entry.

        Once Redis accepts a new event that reuses an undone sequence number, it follows the new numbering, unless a
        data loss reverts that.
        """
        evidence = self.evidence
        row = evidence.rows.get(entry.event_id)
        is_new = row is not None and entry.event_id not in setback.lost and row.created > setback.began
        return is_new and not during(evidence.lossy, setback.since, evidence.settled_at(setback))

    def slip_ahead_of(self, ahead: Version, late: Version) -> Slip | None:
        """Return the slip that put ``ahead`` in the stream before the new event ``late``, or None."""
        slips = self.slips.get((ahead.event_id, ahead.sequence), [])
        slip = next((each for each in reversed(slips) if late.created >= each.setback.since), None)
        if slip is None:
            return None
        late_sent = self.first_sent(late.event_id, late.sequence, since=slip.setback.began)
        return slip if self.first_sent(ahead.event_id, ahead.sequence) < late_sent else None

    def is_void_before(self, earlier: Version, later: Version) -> bool:
        """Return whether a setback undid ``earlier`` before ``later`` was recorded, or let it slip in ahead."""
        setbacks = self.lost_in(earlier.event_id, earlier.sequence)
        is_undone = any(earlier.created < one.over and one.began < later.created for one in setbacks)
        return is_undone or self.slip_ahead_of(earlier, later) is not None

    def last_lost_sequence(self, channel: str) -> int:
        """Return the channel's highest sequence number that was lost in a setback, or 0."""
        lost = (row for setback in self.evidence.setbacks for row in setback.lost.values())
        return max((row.sequence for row in lost if row.channel == channel), default=0)

    def was_trimmed_and_sent_again(self, event_id: str) -> bool:
        """Return whether the event was resent, and was past its retention period when the relay detected a setback."""
        evidence = self.evidence
        row = evidence.rows[event_id]
        if not row.first_entry_id or not evidence.setbacks:
            return False
        noticed = max(evidence.last_noticed, *map(evidence.settled_at, evidence.setbacks))
        return time_of(row.first_entry_id) + evidence.retention_of(row.channel) < noticed

    def is_repeat_of_trimmed(self, event_id: str, entry_id: str) -> bool:
        """Return whether this entry was added after a setback, and after the event's first entry had expired."""
        evidence = self.evidence
        row = evidence.rows[event_id]
        sent_again = time_of(entry_id)
        age = sent_again - self.first_sent(event_id, row.sequence)
        is_after_a_setback = any(one.began <= sent_again for one in evidence.setbacks)
        return is_after_a_setback and age + MILLISECOND >= evidence.retention_of(row.channel)

    def was_sending_forgotten(self, event_id: str, entry_id: str, former_entry_id: str) -> bool:
        """Return whether this entry may replace a lost entry that the database had no record of.

        That happens if a setback reverted the row to unpublished, or the publisher was killed before it marked the row
        as published. In a deploy, it also happens if a live poller failed to mark the row before its claim expired.
        ``former_entry_id`` identifies the lost entry, and is empty if unknown.
        """
        evidence = self.evidence
        sent_again = time_of(entry_id)
        first_sent = time_of(former_entry_id) if former_entry_id else 0.0
        setbacks = [one for one in evidence.setbacks if one.began <= sent_again]
        unknown_since = [one.since for one in setbacks if event_id in one.unsent]
        row = evidence.rows.get(event_id)
        is_first_marked = row is not None and entry_id == (row.first_entry_id or row.entry_id)
        if row is not None and is_first_marked:
            unmarked_since = max(row.created, first_sent)
            has_claim_expired = any(unmarked_since <= at <= sent_again for at in evidence.expired_claims)
            if former_entry_id and has_claim_expired and during(evidence.deploys, unmarked_since, sent_again):
                return True
            if during(evidence.kills, unmarked_since, sent_again):
                unknown_since.append(row.created)
        losses = evidence.losses_of(former_entry_id, sent_again) if former_entry_id else evidence.lossy
        return any(during(losses, since, sent_again) for since in unknown_since)

    def _all_rows(self) -> Iterator[tuple[str, Row]]:
        yield from self.evidence.rows.items()
        for setback in self.evidence.setbacks:
            yield from setback.lost.items()
            yield from setback.changed.items()

    @functools.cached_property
    def _by_number(self) -> dict[tuple[str, int], list[Version]]:
        found = collections.defaultdict(list)
        for event_id, row in self._all_rows():
            found[row.channel, row.sequence].append(_version(event_id, row))
        return found

    @functools.cached_property
    def _surviving(self) -> dict[str, list[Version]]:
        found = collections.defaultdict(list)
        for event_id, row in self.evidence.rows.items():
            found[row.channel].append(_version(event_id, row))
        return found

    @functools.cached_property
    def _entries(self) -> dict[tuple[str, int | None], list[str]]:
        found: dict[tuple[str, int | None], set[str]] = collections.defaultdict(set)
        for event_id, row in self._all_rows():
            found[event_id, row.sequence].update((row.entry_id, row.first_entry_id, *row.former_entry_ids))
        for entry in self.seen_entries():
            found[entry.event_id, entry.sequence].add(entry.id)
        for listed in self.ever_listed:
            found[listed.event_id, listed.sequence].add(listed.entry_id)
        return {version: sorted(ids - {""}, key=entry_order) for version, ids in found.items()}


def _version(event_id: str, row: Row) -> Version:
    return Version(event_id, row.sequence, row.channel, row.created)
