"""Compares what was sent with what a receiver has got."""

from __future__ import annotations

import dataclasses
from array import array
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

Excuse = Literal["announced", "live_only", "overdue"]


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


class ExcusedSpan(NamedTuple):
    """A receiver need not get the messages with a number ``above`` this, that were sent from ``since`` to ``until``."""

    excuse: Excuse
    above: int
    until: float
    since: float = 0.0


@dataclasses.dataclass(slots=True)
class Heard:
    """What one receiver has got from one sender."""

    numbers: array[int] = dataclasses.field(default_factory=lambda: array("I"))
    highest: int = -1
    gaps: list[ExcusedSpan] = dataclasses.field(default_factory=list)

    def add(self, number: int) -> None:
        self.numbers.append(number)
        self.highest = max(self.highest, number)

    def begin_again(self, excuse: Excuse, now: float) -> None:
        """Allow a gap up to now, after a reconnect. It covers no message that a later one had already overtaken."""
        self.gaps.append(ExcusedSpan(excuse, self.highest, now))

    def excuse(self, number: int, sent: float) -> Excuse | None:
        return next((gap.excuse for gap in self.gaps if number > gap.above and gap.since <= sent < gap.until), None)


def is_complete(sent: Sent, heard: Heard) -> bool:
    """Whether the receiver has nothing more to wait for."""
    for number in reversed(sent.acknowledged):
        if not heard.excuse(number, sent.times[number]):
            return number in reversed(heard.numbers)
    return True


def judge(sent: Sent, heard: Heard, *, present: bool = True) -> Counter[str]:
    """Like ``tally``, but only what is missing without a reason is ``lost``.

    The rest is counted by its gap reason, or as ``unreached`` if the receiver is not ``present`` any more. A message is
    ``invented`` if it has come although it was refused, rolled back or never sent.
    """
    counts, got = tally(sent.acknowledged, heard.numbers), set(heard.numbers)
    counts["invented"] = len(got.intersection(sent.refused)) + sum(number >= len(sent.times) for number in got)
    for number in set(sent.acknowledged) - got if counts["lost"] else ():
        is_gone = not present and number > heard.highest
        if reason := heard.excuse(number, sent.times[number]) or ("unreached" if is_gone else ""):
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
