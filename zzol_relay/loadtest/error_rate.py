"""The limit on errors that applies if no threshold sets one. It excuses the errors that an injected fault explains."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.thresholds import Evaluation, Threshold

DEFAULT_LIMIT = Threshold(1.0)
LAST_SECONDS = 10
"""The end of a run is also judged on its own, because a long healthy run would hide a game that has just broken."""
RECOVERY_SECONDS = 5.0
"""Failures this soon after a fault are still attributed to it. Relays and clients back off for up to 2 seconds."""

Faults = Sequence[tuple[str, float, float]]
"""Each fault's kind, start and end, with times in seconds into the load."""


def faults_during(faults: Faults, began: int, ended: int) -> list[str]:
    """Return the kinds of the faults that can explain a failure between these seconds, which are rounded down."""
    return [kind for kind, at, over in faults if at < ended + 1 and began < over + RECOVERY_SECONDS]


class Outcomes:
    """The counts of requests and errors, by the seconds in which they began and ended."""

    def __init__(self) -> None:
        self._meters: defaultdict[tuple[int, int], Meter] = defaultdict(Meter)

    def add(self, began: int, ended: int, meter: Meter) -> None:
        self._meters[began, ended].counts.update(meter.counts)

    def evaluate(self, faults: Faults, *, since: float, began_in: tuple[float, float] = (0, math.inf)) -> Evaluation:
        """Apply the default limit to what ended at ``since`` or later. A single error never exceeds it."""
        total = Meter()
        first, end = began_in
        for (began, ended), meter in self._meters.items():
            if ended >= since and first <= began < end and not faults_during(faults, began, ended):
                total.counts.update(meter.counts)
        return Evaluation(DEFAULT_LIMIT, total.error_percent, is_single_error=total.counts["errors"] == 1)

    def excused(self, faults: Faults) -> tuple[int, list[str]]:
        """Return how many errors the faults explain, and the kinds of those faults."""
        errors = 0
        kinds: dict[str, None] = {}
        for (began, ended), meter in sorted(self._meters.items()):
            if meter.counts["errors"] and (active := faults_during(faults, began, ended)):
                errors += meter.counts["errors"]
                kinds |= dict.fromkeys(active)
        return errors, list(kinds)


class LossCounter:
    """Counts a player's lost connection, and the request that fails with it, as one error. Either may come first."""

    def __init__(self) -> None:
        self._unmatched = ""

    def is_new(self, symptom: str) -> bool:
        """Return whether this symptom is a new error, rather than the other side of one that has been counted."""
        is_new = self._unmatched in ("", symptom)
        self._unmatched = symptom if is_new else ""
        return is_new

    def reset(self) -> None:
        """Call this when the player is connected and begins something new."""
        self._unmatched = ""
