"""An upper bound on time that also holds on a busy machine."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

_TICK = 0.01


@contextmanager
def within(seconds: float, *, at_least: float = 0.0) -> Iterator[None]:
    """Fail the test if the block takes longer. Time in which this whole process stood still does not count."""
    ended, delays = threading.Event(), []
    began = time.monotonic()

    def tick() -> None:
        last, is_over = began, False
        while not is_over:
            is_over = ended.wait(_TICK)
            before, last = last, time.monotonic()
            delays.append(max(0.0, last - before - 2 * _TICK))

    ticking = threading.Thread(target=tick)
    ticking.start()
    try:
        yield
        took = time.monotonic() - began
    finally:
        ended.set()
        ticking.join()
    assert at_least <= took < seconds + sum(delays), f"it took {took:.2f} s, and stood still for {sum(delays):.2f} s"
