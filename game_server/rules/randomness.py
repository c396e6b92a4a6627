"""Random numbers that are the same in all processes, and that no player can predict.

They are computed (HMAC-SHA256) from a room's secret, which never leaves the servers, from the entry that needs them,
and from a label for their use. Players who know some of the numbers learn nothing about the others.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import TypeVar

__all__ = ["Randomness"]

_T = TypeVar("_T")
_BYTES = 8


class Randomness:
    """A sequence of random numbers. It costs nothing until you ask for the first one."""

    __slots__ = ("_block", "_buffer", "_key", "_labels")

    def __init__(self, key: bytes, *labels: str) -> None:
        self._key = key
        self._labels = labels
        self._block = 0
        self._buffer = b""

    def below(self, limit: int) -> int:
        """A number from 0 to ``limit - 1``. Each is equally likely. ``limit`` may be up to 2**63."""
        if not 0 < limit <= 1 << 63:
            raise ValueError(f"limit must be from 1 to 2**63, not {limit}")
        # Values above the last whole multiple of the limit would make small numbers more likely.
        ceiling = (1 << 8 * _BYTES) // limit * limit
        while (value := int.from_bytes(self._take(_BYTES), "big")) >= ceiling:
            continue
        return value % limit

    def sample(self, population: Sequence[_T], count: int) -> list[_T]:
        """``count`` different members of ``population``, in random order."""
        pool = list(population)
        if count > len(pool):
            raise ValueError(f"cannot take {count} of {len(pool)}")
        for index in range(count):
            other = index + self.below(len(pool) - index)
            pool[index], pool[other] = pool[other], pool[index]
        return pool[:count]

    def _take(self, count: int) -> bytes:
        while len(self._buffer) < count:
            # With the length of each label, because ("a", "bc") and ("ab", "c") must differ.
            labels = b"".join(len(raw).to_bytes(4, "big") + raw for raw in map(str.encode, self._labels))
            self._buffer += hmac.digest(self._key, self._block.to_bytes(8, "big") + labels, "sha256")
            self._block += 1
        taken, self._buffer = self._buffer[:count], self._buffer[count:]
        return taken
