"""The state of a whole deployment: what the database, Redis and the processes' heartbeats report at one moment.

``keeps`` has the streams' own retentions in the database, in seconds. ``neighbours`` are other deployments that use the
same streams.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.deployment.redis.deployments import Deployment
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.effective_settings.rules import Values
from zzol_relay.operations.last_hour import LastHour
from zzol_relay.operations.partner_conflicts import Conflict
from zzol_relay.operations.redis.diagnostics import RedisState
from zzol_relay.operations.sql.procedure_calls import FailingCalls
from zzol_relay.operations.sql.statistics import Overview


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """The present figures. ``backlog`` counts rows, ``oldest`` is the age of the oldest one in seconds, ``rates`` are
    events per second by path, ``quantiles`` the seconds from commit to publish (50, 95 and 99 %). None is unknown."""

    backlog: int | None
    oldest: float | None
    rates: Mapping[str, float] | None
    quantiles: tuple[float | None, float | None, float | None]
    is_since_start: bool = False
    """The ``quantiles`` are of all that the running processes have published, because the last minute gave none."""


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    """The state at ``at`` (Unix time); reading it took ``took`` seconds.

    If the database is unavailable, ``overview`` is None and ``database_error`` says why; the same holds for ``redis``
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
    now: Point
    hour: LastHour = dataclasses.field(default_factory=LastHour)
    pauses: tuple[Pause, ...] = ()
    neighbours: tuple[Deployment, ...] = ()
    keeps: Mapping[str, float] = dataclasses.field(default_factory=dict)
    neighbours_error: str | None = None
    is_another_redis: bool = False
    """Whether ``redis`` describes a server that no process uses."""
    unattended: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """For each consumer that no process runs, the seconds for which its events have waited since it last read."""
    stored: Values = dataclasses.field(default_factory=dict)
    """The settings that the deployment has stored."""
    conflicts: Sequence[Conflict] = ()
    """Conflicts with other databases that feed the same Redis."""
    failing_calls: FailingCalls | None = None
    """Why calls of the stored procedures fail. It may be 30 s old."""
    held_by_replays: Collection[tuple[str, str]] = ()
    """Each (consumer, channel) whose live events wait for a replay."""
    identity_error: str | None = None
    """Why ``is_another_redis`` is not known."""

    @property
    def by_status(self) -> dict[str, int]:
        unsettled = self.overview.backlog.by_status if self.overview is not None else {}
        return {**unsettled, **self.settled}
