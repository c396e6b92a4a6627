"""Compares what was sent with what a receiver has got."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

__all__ = ["FLAWS", "tally"]

FLAWS = ("lost", "duplicated", "inverted")


def tally(acknowledged: Collection[int], received: Sequence[int]) -> Counter[str]:
    """Count the ``FLAWS`` in the messages of one sender to one receiver. They were sent in the order of their numbers.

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
