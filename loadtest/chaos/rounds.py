"""Watch the rounds in which a worker compares Redis with the database.

Each round advances the *timeline*, the relay's stored record of the setbacks it has detected, and of how far it has
reconciled Redis with the database.
"""

from __future__ import annotations

import contextlib
import json
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from sqlalchemy import Engine, text
from sqlalchemy.exc import SQLAlchemyError

from loadtest.chaos.facts import Period

__all__ = ["Rounds"]

_TIMELINE = text("SELECT progress FROM zzol_relay_duty WHERE name = 'timeline'")


class Rounds:
    """The rounds that were seen to finish."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, float]] = []
        """When each sample was taken, and when its round began."""
        self.last_noticed = 0.0
        """When the relay last detected a setback, according to its timeline."""

    @contextlib.contextmanager
    def watching(self, primary: Callable[[], Engine]) -> Iterator[None]:
        """While the block runs, sample the timeline on the current primary."""
        stop = threading.Event()

        def watch() -> None:
            while not stop.wait(0.5):
                with contextlib.suppress(SQLAlchemyError), primary().connect() as connection:
                    timeline = connection.scalar(_TIMELINE)
                    if timeline:
                        self.add(json.loads(timeline), seen=time.time())

        thread = threading.Thread(target=watch, name="watch-timeline", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def add(self, timeline: Mapping[str, Any], *, seen: float) -> None:
        self._samples.append((seen, timeline["checked_to"] / 1000))
        for milliseconds in timeline["setbacks"].values():
            self.last_noticed = max(self.last_noticed, milliseconds / 1000)

    def first_after(self, moment: float) -> float:
        """Return when the first round that began after ``moment`` was seen to have finished."""
        return next((seen for seen, began in self._samples if began > moment), math.inf)

    def around(self, since: float, until: float) -> Period:
        """Extend this period to the rounds before and after it.

        The last round before it doesn't count, because it may have been interrupted before it wrote to Redis.
        """
        earlier = sorted({began for seen, began in self._samples if seen < since})
        return earlier[-2] if len(earlier) > 1 else 0.0, self.first_after(until)
