"""Compares what was sent with what a receiver has got.

A gap is allowed if it is "announced" (the receiver was told that recovery failed), "live_only" (the stream does not
recover such messages) or "overdue" (the event may still be in the outbox).
"""

from __future__ import annotations

import dataclasses
from array import array
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

GapReason = Literal["announced", "live_only", "overdue"]


@dataclasses.dataclass(slots=True)
class Sent:
    """The log of one sender in one room. It sends a message when the one before has its answer.

    A message that is neither ``acknowledged`` nor ``refused`` is uncertain: it may arrive or not.
    """

    times: array[float] = dataclasses.field(default_factory=lambda: array("d"))
    """The send time of each message, indexed by its number."""
    acknowledged: array[int] = dataclasses.field(default_factory=lambda: array("I"))
    refused: array[int] = dataclasses.field(default_factory=lambda: array("I"))

    def begin(self, now: float) -> int:
        """The number of the next message."""
        self.times.append(now)
        return len(self.times) - 1


class AllowedGap(NamedTuple):
    """A receiver need not get the messages with a number ``above`` this, that were sent from ``since`` to ``until``."""

    gap_reason: GapReason
    above: int
    until: float
    since: float = 0.0


@dataclasses.dataclass(slots=True)
class Received:
    """What one receiver has got from one sender."""

    numbers: array[int] = dataclasses.field(default_factory=lambda: array("I"))
    highest: int = -1
    gaps: list[AllowedGap] = dataclasses.field(default_factory=list)

    def add(self, number: int) -> None:
        self.numbers.append(number)
        self.highest = max(self.highest, number)

    def allow_gap(self, gap_reason: GapReason, now: float) -> None:
        """Allow a gap up to now, after a reconnect. It covers no message that a later one had already overtaken."""
        self.gaps.append(AllowedGap(gap_reason, self.highest, now))

    def gap_reason(self, number: int, sent: float) -> GapReason | None:
        return next((gap.gap_reason for gap in self.gaps if number > gap.above and gap.since <= sent < gap.until), None)


def is_complete(sent: Sent, received: Received) -> bool:
    """Whether the receiver has nothing more to wait for."""
    for number in reversed(sent.acknowledged):
        if not received.gap_reason(number, sent.times[number]):
            return number in reversed(received.numbers)
    return True


def verify(sent: Sent, received: Received, *, present: bool = True) -> Counter[str]:
    """Count lost, duplicated and reordered messages. Only those missing outside an allowed gap are ``lost``.

    The rest is counted by its gap reason, or as ``unreached`` if the receiver is not ``present`` any more. A message is
    ``invented`` if it has come although it was refused, rolled back or never sent.
    """
    counts, got = tally(sent.acknowledged, received.numbers), set(received.numbers)
    counts["invented"] = len(got.intersection(sent.refused)) + sum(number >= len(sent.times) for number in got)
    for number in set(sent.acknowledged) - got if counts["lost"] else ():
        is_gone = not present and number > received.highest
        if reason := received.gap_reason(number, sent.times[number]) or ("unreached" if is_gone else ""):
            counts["lost"] -= 1
            counts[reason] += 1
    return counts


def tally(acknowledged: Collection[int], received: Sequence[int]) -> Counter[str]:
    """Count the flaws in the messages of one sender to one receiver. They were sent in the order of their numbers.

    A message that was not acknowledged may be missing or late, but must not come twice. A message is inverted if it
    first comes after one with a higher number.
    """
    promised, firsts = set(acknowledged), dict.fromkeys(received)
    highest, inverted = -1, 0
    for number in firsts:
        inverted += number < highest and number in promised
        highest = max(highest, number)
    return Counter(
        expected=len(promised),
        lost=len(promised - firsts.keys()),
        duplicated=len(received) - len(firsts),
        inverted=inverted,
    )
