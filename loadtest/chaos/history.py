"""The history of each recorded event: its entries, and the effect of setbacks (lossy failovers or restores) on it.

A *version* is an event with its sequence. Most events have one. A scheduled event has two if the database has lost
its row, and it was recorded again with another sequence.

An event is undone if the database has lost its commit. A setback is settled once the relay has reconciled Redis with
the database. A new event "slips in" if Redis accepts it as the successor of an undone one, ahead of earlier new events.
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
    """A new event got into the stream right after an undone one, before the relay had reconciled the ``setback``.

    If it ``stays``, Redis may have lost the undone one before the relay's scan, so nothing is sent again.
    """

    setback: Setback
    stays: bool


class History:
    """Queries over the ``evidence``. It does not decide which anomalies are allowed."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence

    def lost_in(self, event_id: str, sequence: int | None) -> list[Setback]:
        """The setbacks that have lost this version."""
        setbacks = self.evidence.setbacks
        return [one for one in setbacks if event_id in one.lost and one.lost[event_id].sequence == sequence]

    def is_undone(self, event_id: str, sequence: int | None) -> bool:
        """Whether the database has lost this version for good.

        An event that was recorded again with the same sequence is not undone.
        """
        row = self.evidence.rows.get(event_id)
        has_row = row is not None and row.sequence == sequence
        return not has_row and bool(self.lost_in(event_id, sequence))

    def version_of(self, event_id: str, entry_id: str, sequence: int | None) -> Version | None:
        """The version with this entry or sequence, if one of them is known. None if the event was never recorded."""
        rows = [one.lost[event_id] for one in self.evidence.setbacks if event_id in one.lost]
        if event_id in self.evidence.rows:
            rows.append(self.evidence.rows[event_id])
        if not rows:
            return None
        if entry_id:
            # A process may still send an event when the database has lost it, but not when it is recorded again.
            fitting = [row for row in rows if row.created <= time_of(entry_id)]
        else:
            fitting = [row for row in rows if row.sequence == sequence]
        return _version(event_id, fitting[-1] if fitting else rows[-1])

    def before(self, later: Version, sequence: int) -> Version | None:
        """The version that had this lower sequence when ``later`` was recorded."""
        versions = self._by_number.get((later.channel, sequence), ())
        older = [one for one in versions if one.created <= later.created] or versions
        return max(older, key=lambda one: one.created, default=None)

    def surviving(self, event_id: str) -> Version:
        """The version that the database has at the end."""
        return _version(event_id, self.evidence.rows[event_id])

    def surviving_in(self, channel: str) -> Sequence[Version]:
        """The versions that the database has at the end."""
        return self._surviving.get(channel, ())

    def entries_of(self, event_id: str, sequence: int) -> Sequence[str]:
        """The ids of all observed entries of this version, oldest first."""
        return self._entries.get((event_id, sequence), ())

    def first_sent(self, event_id: str, sequence: int, since: float = 0.0) -> float:
        """The time of its first entry from ``since`` on. Infinite if it has none."""
        times = map(time_of, self.entries_of(event_id, sequence))
        return next((at for at in times if at >= since), math.inf)

    def seen_entries(self) -> Iterator[Entry]:
        """All entries that the run or the subscription has read. They repeat."""
        evidence = self.evidence
        return itertools.chain(evidence.entries, evidence.heard_entries, *evidence.earlier)

    @functools.cached_property
    def ever_listed(self) -> list[Listed]:
        """Everything that was ever on the list of undone events. A later setback may have lost part of the list."""
        return [*self.evidence.listed, *(listed for setback in self.evidence.setbacks for listed in setback.listed)]

    @functools.cached_property
    def slips(self) -> dict[tuple[str, int], list[Slip]]:
        """By (event id, sequence), the new events that continued the sequence of undone ones.

        An event can slip in after several setbacks, if no worker has run between them.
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
                        stays = evidence.may_have_escaped(undone.channel, undone.id, undone.event_id, setback)
                        slips.setdefault((entry.event_id, entry.sequence), []).append(Slip(setback, stays))
        return slips

    def _ends_the_slipping(self, entry: Entry, setback: Setback) -> bool:
        """Whether no event can slip in after this entry.

        When Redis has taken a new event with an undone sequence, it has the new numbers. A loss can undo that.
        """
        evidence = self.evidence
        row = evidence.rows.get(entry.event_id)
        is_new = row is not None and entry.event_id not in setback.lost and row.created > setback.began
        return is_new and not during(evidence.lossy, setback.since, evidence.settled_at(setback))

    def slip_ahead_of(self, ahead: Version, late: Version) -> Slip | None:
        """The ``Slip`` of ``ahead``, if it has one and ``late`` is a new event that was sent only afterwards."""
        slips = self.slips.get((ahead.event_id, ahead.sequence), [])
        slip = next((each for each in reversed(slips) if late.created >= each.setback.since), None)
        if slip is None:
            return None
        late_sent = self.first_sent(late.event_id, late.sequence, since=slip.setback.began)
        return slip if self.first_sent(ahead.event_id, ahead.sequence) < late_sent else None

    def is_void_before(self, earlier: Version, later: Version) -> bool:
        """Whether a setback had undone ``earlier`` when ``later`` was recorded, or has let it slip in ahead."""
        setbacks = self.lost_in(earlier.event_id, earlier.sequence)
        is_undone = any(earlier.created < one.over and one.began < later.created for one in setbacks)
        return is_undone or self.slip_ahead_of(earlier, later) is not None

    def last_lost_sequence(self, channel: str) -> int:
        """The highest sequence of this channel that a setback has lost, or 0."""
        lost = (row for setback in self.evidence.setbacks for row in setback.lost.values())
        return max((row.sequence for row in lost if row.channel == channel), default=0)

    def was_trimmed_and_sent_again(self, event_id: str) -> bool:
        """Whether it was sent again, and had left its retention by the time that the relay noticed a setback."""
        evidence = self.evidence
        row = evidence.rows[event_id]
        if not row.first_entry_id or not evidence.setbacks:
            return False
        noticed = max(evidence.last_noticed, *map(evidence.settled_at, evidence.setbacks))
        return time_of(row.first_entry_id) + evidence.retention_of(row.channel) < noticed

    def is_repeat_of_trimmed(self, event_id: str, entry_id: str) -> bool:
        """Whether this entry was added after a setback, and when the event's first one had left its retention."""
        evidence = self.evidence
        row = evidence.rows[event_id]
        sent_again = time_of(entry_id)
        age = sent_again - self.first_sent(event_id, row.sequence)
        is_after_a_setback = any(one.began <= sent_again for one in evidence.setbacks)
        return is_after_a_setback and age + MILLISECOND >= evidence.retention_of(row.channel)

    def was_sending_forgotten(self, event_id: str, entry_id: str, former_entry_id: str) -> bool:
        """Whether the database knew of no sending before this entry, and Redis may have lost the former one.

        A setback has reverted the row to unsent, or the sender was killed before it had marked the row.
        ``former_entry_id`` is empty if it is unknown.
        """
        evidence = self.evidence
        sent_again = time_of(entry_id)
        first_sent = time_of(former_entry_id) if former_entry_id else 0.0
        setbacks = [one for one in evidence.setbacks if one.began <= sent_again]
        unknown_since = [one.since for one in setbacks if event_id in one.unsent]
        row = evidence.rows.get(event_id)
        is_first_marked = row is not None and entry_id == (row.first_entry_id or row.entry_id)
        if row is not None and is_first_marked and during(evidence.kills, max(row.created, first_sent), sent_again):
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
