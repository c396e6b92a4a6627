"""Report each Redis outage once, however many of a relay's loops, shards and circuit breakers notice it.

Those parts log their own failures at the debug level, and send telemetry events. ``RedisOutages`` observes these, logs
when the outage begins and ends, and keeps it for the dashboard's History page.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import (
    CircuitChanged,
    DataLossDetected,
    DirectCircuitChanged,
    GroupRestored,
    LoopFailed,
    TelemetryEvent,
)

_log = get_logger("zzol_relay.circuit")

_PING_SECONDS = 1.0
_SETTLE_SECONDS = 5.0
"""Failures this soon after an outage belong to it, because each old connection fails once more when it's next used."""
_SAME_LOSS_SECONDS = 60.0
"""Each shard's loss is noticed separately, by several parts of every process. Reports within this time count as one."""
_JOIN_SECONDS = 0.25
"""Long enough for an idle thread to end. Shutdown doesn't wait for a ping to a stalled Redis."""
_MAX_INCIDENTS = 100
_OBSERVED = frozenset({CircuitChanged, DirectCircuitChanged, LoopFailed, DataLossDetected, GroupRestored})


class Incident(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A period without Redis, in seconds. If Redis lost data but was never seen to be down, its length is zero."""

    began: float
    ended: float
    lost_data: bool = False

    def shifted(self, seconds: float) -> Incident:
        return Incident(self.began + seconds, self.ended + seconds, self.lost_data)


def merge_incidents(incidents: Iterable[Incident]) -> list[Incident]:
    """Combine the reports that describe the same incident, and return the incidents in order."""
    merged: list[Incident] = []
    for each in sorted(incidents):
        is_only_a_loss = each.lost_data and each.began == each.ended
        if merged and each.began - merged[-1].ended <= (_SAME_LOSS_SECONDS if is_only_a_loss else _SETTLE_SECONDS):
            last = merged.pop()
            ended = last.ended if is_only_a_loss else max(last.ended, each.ended)
            merged.append(Incident(last.began, ended, last.lost_data or each.lost_data))
        else:
            merged.append(each)
    return merged


class RedisOutages:
    """An observer that tracks one relay's outages.

    An outage ends when its last circuit breaker closes, or when ``ping`` no longer raises an exception. If a breaker
    is open, Redis may be refusing only writes, so ``test_write`` takes the place of ``ping``.
    """

    def __init__(self, ping: Callable[[], object], test_write: Callable[[], object]) -> None:
        self._ping = ping
        self._test_write = test_write
        self.reset()

    def reset(self) -> None:
        """Forget everything, and replace the lock, which a forked child may have inherited in the locked state."""
        self._lock = threading.RLock()
        self._began: float | None = None
        self._ended = float("-inf")
        self._open_circuits = 0
        self._stop_pinging = threading.Event()
        self._pings: threading.Thread | None = None
        self._warned_of_loss_at = float("-inf")
        self._incidents: list[Incident] = []

    def __call__(self, event: TelemetryEvent) -> None:
        if type(event) not in _OBSERVED:
            return
        now = time.monotonic()
        with self._lock:
            match event:
                case CircuitChanged(open=True) | DirectCircuitChanged(open=True):
                    self._open_circuits += 1
                    self._begin(now, event.reason)
                case CircuitChanged() | DirectCircuitChanged() if self._open_circuits:
                    self._open_circuits -= 1
                    if not self._open_circuits:
                        self._end(now)
                case LoopFailed(is_redis_down=True) if now - self._ended > _SETTLE_SECONDS:
                    self._begin(now, event.error)
                case DataLossDetected():
                    self._keep(Incident(now, now, lost_data=True))
                    if self._is_news(now):
                        _log.warning("Redis lost data", extra={"reason": event.reason})
                case GroupRestored() if self._is_news(now):
                    _log.warning("Redis lost data", extra={"reason": "a consumer group is missing, so it starts over"})

    def take(self) -> list[Incident]:
        """Return the incidents since the previous call, and the current one so far. Their times are monotonic."""
        with self._lock:
            if self._began is not None:
                self._keep(Incident(self._began, time.monotonic()))
            taken, self._incidents = self._incidents, []
        return taken

    def stop(self) -> None:
        """Stop tracking the current outage, if any. A restarted relay reports it again."""
        with self._lock:
            self._close(time.monotonic())
            pings, self._pings = self._pings, None
        if pings is not None:
            pings.join(_JOIN_SECONDS)

    def _begin(self, now: float, reason: str) -> None:
        if self._began is None:
            self._began = now
            _log.warning(
                "Redis is unavailable; recorded events wait in the outbox, and direct events are refused",
                extra={"reason": reason},
            )
            self._stop_pinging = threading.Event()
            pings = threading.Thread(
                target=self._ping_until_up, args=(self._stop_pinging,), name="zzol-relay-outage", daemon=True
            )
            # No thread can be started at interpreter shutdown.
            with suppress(RuntimeError):
                pings.start()
                self._pings = pings

    def _end(self, now: float) -> None:
        if self._began is not None:
            _log.warning("Redis is available again", extra={"seconds": round(now - self._began, 1)})
            self._ended = now
        self._close(now)

    def _close(self, now: float) -> None:
        if self._began is not None:
            self._keep(Incident(self._began, now))
        self._began = None
        self._open_circuits = 0
        self._stop_pinging.set()

    def _is_news(self, now: float) -> bool:
        is_news = now - self._warned_of_loss_at > _SAME_LOSS_SECONDS
        if is_news:
            self._warned_of_loss_at = now
        return is_news

    def _keep(self, incident: Incident) -> None:
        self._incidents = merge_incidents([*self._incidents, incident])[-_MAX_INCIDENTS:]

    def _ping_until_up(self, stopping: threading.Event) -> None:
        while not stopping.wait(_PING_SECONDS):
            with suppress(Exception):
                (self._test_write if self._open_circuits else self._ping)()
                with self._lock:
                    if not stopping.is_set():
                        self._end(time.monotonic())
