"""Tells one stall of Redis from a shard that stays silent while the circuit breaker's test write succeeds."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import NamedTuple

from zzol_relay.base.retry_policy import backoff

_BACKOFF_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 60.0


class _Outages(NamedTuple):
    in_a_row: int = 0
    silent_until: float = 0.0


class SilentShards:
    """A shard is silent after two outages in a row, with a backoff. Its rows then do not go to the front of the queue,
    where each try would make all other shards wait for a timeout."""

    def __init__(self) -> None:
        self._outages: dict[str, _Outages] = {}

    def record(self, *, answered: Collection[str], unavailable: Collection[str]) -> None:
        """Take the shards of one batch."""
        outages = {key: each for key, each in self._outages.items() if key not in answered}
        for key in unavailable:
            earlier = self._outages.get(key, _Outages()).in_a_row
            delay = backoff(earlier, 1.0, base=_BACKOFF_SECONDS, cap=_MAX_BACKOFF_SECONDS) if earlier else 0.0
            outages[key] = _Outages(earlier + 1, time.monotonic() + delay)
        self._outages = outages

    def current(self) -> set[str]:
        """Thread-safe."""
        now = time.monotonic()
        return {key for key, each in self._outages.items() if each.silent_until > now}
