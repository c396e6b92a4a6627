"""When the server runs a full garbage collection.

A full collection scans every object of every connection, and stops all clients meanwhile: with 10,000 of them for
most of a second. Python starts one whenever enough new objects survive, as in a burst of connections. It finds
next to nothing, because connections are freed without it. So the server waits for a sign that there is garbage.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Iterator, Sized

CHECK_INTERVAL_SECONDS = 10.0
"""Seconds between two calls of ``check``."""

_BLOCKS_PER_CLIENT = 200
"""The approximate number of Python memory blocks that a client in one room needs."""
_NEVER = 1_000_000_000


class FullCollections:
    """Collects when memory has doubled since the last time, not counting what further ``clients`` need."""

    def __init__(self, clients: Sized) -> None:
        self._clients = clients
        self._record_baseline()

    @contextlib.contextmanager
    def disabling_automatic(self) -> Iterator[None]:
        young, middle, old = gc.get_threshold()
        # With another allocator than its own, Python counts no blocks.
        gc.set_threshold(young, middle, _NEVER if self._blocks else old)
        try:
            yield
        finally:
            gc.set_threshold(young, middle, old)

    async def check(self) -> None:
        new_client_blocks = _BLOCKS_PER_CLIENT * max(0, len(self._clients) - self._count)
        if sys.getallocatedblocks() > 2 * (self._blocks + new_client_blocks):
            gc.collect()
            self._record_baseline()

    def _record_baseline(self) -> None:
        self._blocks, self._count = sys.getallocatedblocks(), len(self._clients)
