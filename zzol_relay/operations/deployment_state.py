"""The state of a whole deployment: what the database, Redis and the processes' heartbeats say at one moment."""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import TypeVar

from zzol_relay.core.errors import SchemaError
from zzol_relay.core.lifecycle import UNPUBLISHED
from zzol_relay.core.pauses import Pause
from zzol_relay.database.app.instances import Instance
from zzol_relay.database.operations.statistics import Overview
from zzol_relay.operations.formatting import format_error
from zzol_relay.operations.operator import Operator
from zzol_relay.operations.process_health import SingleFlight
from zzol_relay.operations.trends import Trends, quantile
from zzol_relay.streams.operations.deployments import Deployment
from zzol_relay.streams.operations.diagnostics import RedisState

__all__ = ["Point", "Sample", "Sampler"]

T = TypeVar("T")

_POINTS = 300
_SHARDS = 128
_TIMEOUT = 3.0
"""Seconds that the database and Redis each have to answer."""
_REFRESH = 30.0
"""Seconds between two reads of what is slow to read and changes nothing for the operator."""


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """One moment in the charts. ``at`` is Unix time; ``backlog`` counts rows, ``oldest`` is the age of the oldest one
    in seconds, ``rates`` are events per second by path, ``quantiles`` the seconds from commit to publish (50, 95 and
    99 %)."""

    at: float
    backlog: int | None
    oldest: float | None
    rates: Mapping[str, float]
    quantiles: tuple[float | None, float | None, float | None]


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    """The state at ``at`` (Unix time); reading it took ``took`` seconds.

    If the database does not answer, ``overview`` is None and ``database_error`` says why; the same holds for ``redis``
    and ``redis_error``. ``settled`` counts published and discarded rows and may be 30 s old.
    """

    at: float
    took: float
    overview: Overview | None
    database_error: str | None
    schema_fault: str | None
    redis: RedisState | None
    redis_error: str | None
    instances: tuple[Instance, ...]
    settled: Mapping[str, int]
    counts: Mapping[str, tuple[int, int]]
    history: tuple[Point, ...]
    hidden_shards: int = 0
    pauses: tuple[Pause, ...] = ()
    neighbours: tuple[Deployment, ...] = ()
    keeps: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def now(self) -> Point:
        return self.history[-1]

    @property
    def by_status(self) -> dict[str, int]:
        return {**(self.overview.backlog.by_status if self.overview is not None else {}), **self.settled}


class Sampler:
    """Takes samples, one at a time, on the thread that asks. ``groups``: also read the streams and their groups."""

    def __init__(self, operator: Operator, *, groups: bool = True) -> None:
        self._groups = groups
        self._neighbours: tuple[Deployment, ...] = ()
        self._ask_neighbours = SingleFlight(lambda: operator.parts.neighbours.find(), "zzol-relay-dashboard-neighbours")
        self._operator = operator
        self._lock = threading.Lock()
        self._trends = Trends()
        self._history: deque[Point] = deque(maxlen=_POINTS)
        self._settled: dict[str, int] = {}
        self._refresh_at = float("-inf")
        self._pauses: tuple[Pause, ...] = ()
        self._keys: list[str] = []
        self._keeps: Mapping[str, float] = {}
        self._database = SingleFlight(self._ask_database, "zzol-relay-dashboard-db")
        self._redis = SingleFlight(self._ask_redis, "zzol-relay-dashboard-redis")

    def look(self) -> Sample:
        """Read the state. It never raises: an error or a timeout of the database or Redis is part of the sample."""
        with self._lock:
            began = time.monotonic()
            database, database_error = _try(self._database)
            overview, instances = database or (None, ())
            redis, redis_error = _try(self._redis)
            if database is not None and redis is not None:
                self._neighbours = tuple(_try(self._ask_neighbours)[0] or ())
            now = time.monotonic()
            if database is not None:
                self._trends.feed(now, instances)
            self._history.append(self._point(overview))
            schema_fault = str(database_error) if isinstance(database_error, SchemaError) else None
            return Sample(
                at=time.time(),
                took=now - began,
                overview=overview,
                database_error=_text(database_error) if schema_fault is None else None,
                schema_fault=schema_fault,
                redis=redis,
                redis_error=_text(redis_error),
                instances=tuple(instances),
                settled=dict(self._settled),
                counts=self._trends.counts(),
                history=tuple(self._history),
                hidden_shards=max(0, len(self._keys) - _SHARDS),
                pauses=self._pauses,
                neighbours=self._neighbours,
                keeps=self._keeps,
            )

    def _point(self, overview: Overview | None) -> Point:
        backlog = oldest = None
        if overview is not None:
            backlog = sum(overview.backlog.by_status.get(status.value, 0) for status in UNPUBLISHED)
            oldest = overview.backlog.oldest_unpublished_age or 0.0
        ages = self._trends.ages()
        quantiles = quantile(ages, 0.5), quantile(ages, 0.95), quantile(ages, 0.99)
        return Point(time.time(), backlog, oldest, self._trends.rates(), quantiles)

    def _ask_database(self) -> tuple[Overview, list[Instance]]:
        parts = self._operator.parts
        overview = parts.overview.overview()
        instances = parts.instances()
        self._pauses = tuple(parts.pauses.list())
        if time.monotonic() > self._refresh_at:
            self._settled = parts.overview.settled()
            self._keys = parts.shards()
            self._keeps = parts.keeps()
            self._refresh_at = time.monotonic() + _REFRESH
        return overview, instances

    def _ask_redis(self) -> RedisState:
        return self._operator.parts.redis.look(self._keys[:_SHARDS], groups=self._groups)


def _try(ask: Callable[[float], T]) -> tuple[T | None, Exception | None]:
    try:
        return ask(_TIMEOUT), None
    except Exception as error:
        return None, error


def _text(error: Exception | None) -> str | None:
    if error is None:
        return None
    return f"no answer within {_TIMEOUT:g} s" if isinstance(error, TimeoutError) else format_error(error)
