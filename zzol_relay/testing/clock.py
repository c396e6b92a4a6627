"""Keeps the monotonic clock running under freezegun.

freezegun also stops ``time.monotonic()``. Then ``asyncio.sleep()`` never returns, and no timeout expires.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock


@contextmanager
def running_clock() -> Iterator[None]:
    """Within the block, ``time.monotonic()`` is the real one. The date and ``time.time()`` stay frozen."""
    freezegun = sys.modules.get("freezegun.api")
    real = getattr(freezegun, "real_monotonic", None)
    if real is None:
        yield
        return
    # The first is for a freeze that has begun. The second is for one that begins within the block.
    with mock.patch.object(time, "monotonic", real), mock.patch.object(freezegun, "fake_monotonic", real):
        yield
