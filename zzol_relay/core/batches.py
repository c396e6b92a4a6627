"""Cuts long lists into parts, so that no single query or command grows without a bound."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

__all__ = ["batched"]

T = TypeVar("T")


def batched(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Slices of at most ``size`` items, in order. ``batched([1, 2, 3], 2)`` gives ``[1, 2]`` and ``[3]``.

    No items give no slice. Unlike ``itertools.batched`` of Python 3.12, a list gives lists.
    """
    for start in range(0, len(items), size):
        yield items[start : start + size]
