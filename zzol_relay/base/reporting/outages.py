"""Report each outage of Redis or the database once, however many loops, shards and circuit breakers notice it.

Those parts log their own failures at the debug level, and send telemetry events. ``Outages`` observes these, logs when
the outage begins and ends, and keeps it for the dashboard's History page.
"""

from __future__ import annotations

import dataclasses
import math
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import ClassVar

import msgspec

from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import (
    CircuitChanged,
    DataLossDetected,
    DirectCircuitChanged,
    GroupRestored,
    LoopFailed,
    Restored,
    TelemetryEvent,
)

_log = get_logger("zzol_relay.circuit")

_PING_SECONDS = 1.0
_SETTLE_SECONDS = 5.0
"""Failures this soon after an outage belong to it, because each old connection fails once more when it's next used."""
_RETRY_SECONDS = 2.0
"""How long a loop may take to fail again once its backoff has ended."""
_SAME_LOSS_SECONDS = 60.0
"""Each shard's loss is noticed separately, by several parts of every process. Reports within this time count as one."""
_STARTING_SECONDS = 15.0
"""An outage that a process notices this soon after its start may have begun earlier."""
_RESTART_SECONDS = 600.0
"""Such an outage continues an earlier one whose end nobody saw, if no process ran for at most this long."""
_JOIN_SECONDS = 0.25
"""Long enough for an idle thread to end. Shutdown doesn't wait for a ping to a stalled server."""
_CLOCK_SECONDS = 1.0
"""How far the times in two reports of the same moment may differ."""
_MAX_INCIDENTS = 100
_MAX_REASON_CHARS = 200
_MAX_EPOCHS = 64
_EPOCH_CHARS = 8
_OBSERVED = frozenset({CircuitChanged, DirectCircuitChanged, LoopFailed, DataLossDetected, GroupRestored, Restored})


class Incident(msgspec.Struct, frozen=True, array_like=True):
    """A period without Redis, in seconds. If Redis lost data but was never seen to be down, its length is zero.

    Incidents are stored as JSON arrays, so only append fields.
    """

    server: ClassVar[str] = "Redis"

    began: float
    ended: float
    lost_data: bool = False
    reason: str = ""
    is_open: bool = False
    """The server was still unavailable at ``ended``."""
    epochs: frozenset[str] = frozenset()
    """The beginnings of the IDs of the epochs that the loss started. They identify it, whenever it is noticed."""
    resent: int = 0
    is_from_start: bool = False
    """The process had only just started at ``began``."""

    @property
    def is_only_a_loss(self) -> bool:
        return self.lost_data and self.began == self.ended

    def shifted(self, seconds: float) -> Incident:
        return msgspec.structs.replace(self, began=self.began + seconds, ended=self.ended + seconds)

    def is_continued_by(self, later: Incident) -> bool:
        gap = later.began - self.ended
        if self.is_open and later.is_from_start:
            return gap <= _RESTART_SECONDS
        return gap <= (_SAME_LOSS_SECONDS if later.is_only_a_loss else _SETTLE_SECONDS)

    def including(self, later: Incident) -> Incident:
        """Return this incident, completed by a later report of it."""
        ended, is_open = self.ended, self.is_open
        if not later.is_only_a_loss:
            ended = max(self.ended, later.ended)
            # The outage is over unless a process still saw it after the others had seen its end.
            is_open = all(each.is_open or each.ended < ended - _CLOCK_SECONDS for each in (self, later))
        return type(self)(
            began=self.began,
            ended=ended,
            lost_data=self.lost_data or later.lost_data,
            reason=self.reason or later.reason,
            is_open=is_open,
            epochs=frozenset(sorted(self.epochs | later.epochs)[:_MAX_EPOCHS]),
            resent=self.resent + later.resent,
            is_from_start=self.is_from_start,
        )


class DatabaseIncident(Incident, frozen=True):
    """A period without the database."""

    server: ClassVar[str] = "Database"


def merge_incidents(incidents: Iterable[Incident]) -> list[Incident]:
    """Combine the reports that describe the same incident, and return the incidents in order."""
    by_kind: dict[type[Incident], list[Incident]] = {}
    for each in sorted(incidents, key=_times):
        merged = by_kind.setdefault(type(each), [])
        if merged and merged[-1].is_continued_by(each):
            merged[-1] = merged[-1].including(each)
        else:
            merged.append(each)
    return sorted((each for merged in by_kind.values() for each in merged), key=_times)


def _times(incident: Incident) -> tuple[float, float]:
    return incident.began, incident.ended


@dataclasses.dataclass(slots=True)
class _Server:
    """Redis or the database, and its current outage, if ``began`` is set."""

    kind: type[Incident]
    ping: Callable[[], object]
    began: float | None = None
    reason: str = ""
    ended: float = -math.inf
    answers_since: float | None = None
    """When the server began to answer pings again, unless something has failed since."""
    ends_after: float = 0.0
    """No ping ends the outage before this time."""
    stop_pinging: threading.Event = dataclasses.field(default_factory=threading.Event)
    pings: threading.Thread | None = None

    def incident(self, now: float) -> Incident:
        assert self.began is not None
        return self.kind(self.began, self.answers_since or now, reason=self.reason, is_open=self.answers_since is None)


class Outages:
    """An observer that tracks one relay's outages.

    A Redis outage ends when its last circuit breaker closes, or when ``ping_redis`` no longer raises an exception. If a
    breaker is open, Redis may be refusing only writes, so ``test_write`` takes the place of ``ping_redis``.

    A database that answers ``ping_database`` may still refuse writes, new connections or the application's login. Its
    outage therefore ends only once the loops that failed have had their next try.
    """

    def __init__(
        self, *, ping_redis: Callable[[], object], test_write: Callable[[], object], ping_database: Callable[[], object]
    ) -> None:
        self._ping_redis = ping_redis
        self._test_write = test_write
        self._ping_database = ping_database
        self.reset()

    def reset(self) -> None:
        """Forget everything, and replace the lock, which a forked child may have inherited in the locked state."""
        self._lock = threading.RLock()
        self._redis = _Server(Incident, lambda: self._test_write() if self._open_circuits else self._ping_redis())
        self._database = _Server(DatabaseIncident, self._ping_database)
        self._open_circuits = 0
        self._warned_of_loss_at = -math.inf
        self._incidents: list[Incident] = []
        self.start()

    def start(self) -> None:
        """Note that the relay begins to use the servers."""
        self._started_at = time.monotonic()

    def __call__(self, event: TelemetryEvent) -> None:
        if type(event) not in _OBSERVED:
            return
        now = time.monotonic()
        with self._lock:
            match event:
                case CircuitChanged(open=True) | DirectCircuitChanged(open=True):
                    self._open_circuits += 1
                    self._begin(self._redis, now, reason=event.reason)
                case CircuitChanged() | DirectCircuitChanged() if self._open_circuits:
                    self._open_circuits -= 1
                    if not self._open_circuits:
                        self._end(self._redis, now)
                case LoopFailed(is_redis_down=True) if now - self._redis.ended > _SETTLE_SECONDS:
                    self._begin(self._redis, now, reason=event.error)
                case LoopFailed(is_database_down=True) if now - self._database.ended > _SETTLE_SECONDS:
                    self._begin(self._database, now, reason=event.error, loop=event.loop)
                    self._database.answers_since = None
                    self._database.ends_after = max(self._database.ends_after, now + event.retry_in + _RETRY_SECONDS)
                case DataLossDetected():
                    epochs = frozenset({event.epoch[:_EPOCH_CHARS]} - {""})
                    self._keep(Incident(now, now, lost_data=True, reason=event.reason, epochs=epochs))
                    if self._is_news(now):
                        _log.warning("Redis lost data", extra={"reason": event.reason})
                case Restored():
                    self._keep(Incident(now, now, lost_data=True, resent=len(event.event_ids)))
                case GroupRestored() if self._is_news(now):
                    _log.warning("Redis lost data", extra={"reason": "a consumer group is missing, so it starts over"})

    def take(self) -> list[Incident]:
        """Return the incidents since the previous call, and the current ones so far. Their times are monotonic."""
        with self._lock:
            for server in (self._redis, self._database):
                if server.began is not None:
                    self._keep(server.incident(time.monotonic()))
            taken, self._incidents = self._incidents, []
        return taken

    def stop(self) -> None:
        """Stop tracking the current outages, if any. A restarted relay reports them again."""
        for server in (self._redis, self._database):
            with self._lock:
                self._close(server, time.monotonic())
                pings, server.pings = server.pings, None
            if pings is not None:
                pings.join(_JOIN_SECONDS)

    def _begin(self, server: _Server, now: float, **about: str) -> None:
        if server.began is None:
            server.began = now
            server.reason = about["reason"][:_MAX_REASON_CHARS]
            if server is self._redis:
                _log.warning(
                    "Redis is unavailable; recorded events wait in the outbox, and direct events are refused",
                    extra=about,
                )
            else:
                _log.warning(
                    "the database is unavailable; the poller, consumers and other background work wait for it",
                    extra=about,
                )
            server.stop_pinging = threading.Event()
            pings = threading.Thread(
                target=self._ping_until_up, args=(server, server.stop_pinging), name="zzol-relay-outage", daemon=True
            )
            # No thread can be started at interpreter shutdown.
            with suppress(RuntimeError):
                pings.start()
                server.pings = pings

    def _end(self, server: _Server, now: float) -> None:
        if server.began is not None:
            server.answers_since = server.answers_since or now
            incident = server.incident(now)
            about = {"seconds": round(incident.ended - incident.began, 1)}
            if server is self._redis:
                _log.warning("Redis is available again", extra=about)
            else:
                _log.warning("the database is available again", extra=about)
            server.ended = now
        self._close(server, now)

    def _close(self, server: _Server, now: float) -> None:
        if server.began is not None:
            self._keep(server.incident(now))
        server.began = None
        server.answers_since = None
        server.stop_pinging.set()
        if server is self._redis:
            self._open_circuits = 0

    def _is_news(self, now: float) -> bool:
        is_news = now - self._warned_of_loss_at > _SAME_LOSS_SECONDS
        if is_news:
            self._warned_of_loss_at = now
        return is_news

    def _keep(self, incident: Incident) -> None:
        is_from_start = incident.began - self._started_at < _STARTING_SECONDS
        incident = msgspec.structs.replace(incident, is_from_start=is_from_start)
        self._incidents = merge_incidents([*self._incidents, incident])[-_MAX_INCIDENTS:]

    def _ping_until_up(self, server: _Server, stopping: threading.Event) -> None:
        while not stopping.wait(_PING_SECONDS):
            try:
                server.ping()
            except Exception:
                server.answers_since = None
                continue
            with self._lock:
                if stopping.is_set():
                    return
                now = time.monotonic()
                server.answers_since = server.answers_since or now
                if now >= server.ends_after:
                    self._end(server, now)
