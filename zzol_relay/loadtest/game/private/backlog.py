"""Measure the outbox and consumer backlogs of a game in a private deployment.

Consumers are discovered from process heartbeats. A *timer* is a scheduled event.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections import Counter
from collections.abc import Sequence

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.base.deployment.sql.instances import Instance, InstanceStore
from zzol_relay.base.errors import BrokerUnavailableError, RelayError
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.loadtest.sql.inbox import has_handled_an_event
from zzol_relay.loadtest.sql.last_errors import last_dead_letters
from zzol_relay.loadtest.sql.timers import seconds_since_last_timer
from zzol_relay.operations.redis.diagnostics import Inspector
from zzol_relay.operations.sql.statistics import StatisticsStore

_WORKER_START_TIMEOUT_SECONDS = 15.0
"""How long workers get to start on a backlog. After a restart, they must first wait out ``consumer_lease``."""
_BACKLOG_FRACTION_AT_KILL = 0.75
_POLL_INTERVAL_SECONDS = 0.005
_MAX_KILL_DELAY_SECONDS = 0.05
"""Maximum delay before the kill, short enough that a small backlog doesn't drain first."""


@dataclasses.dataclass(frozen=True, slots=True)
class Leftovers:
    """The remaining backlog.

    ``unhandled`` counts events per consumer. ``errors`` holds the errors of dead letters and of events being retried.
    """

    unpublished: int
    unhandled: Counter[str]
    dead_letters: int
    errors: list[str]
    oldest_age: float
    """Seconds that the oldest unpublished or unhandled event has waited."""
    since_last_timer: float
    """Seconds since a scheduled event last fired or was canceled."""

    @property
    def has_work(self) -> bool:
        return bool(self.unpublished or self.unhandled)

    def is_only_from_timers(self, within: float) -> bool:
        """Return whether a timer ended in the last ``within`` seconds, and no waiting event is older than that.

        If so, timers are still firing and the game is keeping up with them.
        """
        return self.since_last_timer < within and self.oldest_age < within


class GameBacklog:
    """A read-only view of the backlog. Database and Redis errors propagate unless a method says otherwise."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._database = database
        self._prefix = settings.key_prefix
        self._redis = Inspector(settings)
        self._shards_of: dict[str, tuple[str, ...]] = {}
        """The Redis keys of the shards that each consumer reads."""

    def instances(self) -> list[Instance]:
        """Return the processes that have written a heartbeat, and start monitoring their consumers."""
        instances = InstanceStore(self._database).all()
        shards_of = dict(self._shards_of)
        for declared in (each.heartbeat.declared for each in instances):
            for name, consumer in declared.consumers.items():
                shards = declared.streams.get(consumer.stream, 1)
                shards_of[name] = tuple(stream_keys(self._prefix, consumer.stream, shards))
        self._shards_of = shards_of
        return instances

    @property
    def consumers(self) -> list[str]:
        """The names of the monitored consumers."""
        return list(self._shards_of)

    def leftovers(self) -> Leftovers:
        instances = self.instances()
        unhandled, behind = self._unhandled()
        backlog = StatisticsStore(self._database).waiting()
        retried = [
            f"Consumer {name!r} is failing: {failing.error}"
            for each in instances
            for name, failing in each.failing.items()
            if unhandled[name]
        ]
        return Leftovers(
            unpublished=sum(backlog.by_status.get(status, 0) for status in UNPUBLISHED),
            unhandled=unhandled,
            dead_letters=backlog.by_status.get(Status.DEAD_LETTER, 0) + sum(backlog.consumer_dead_letters.values()),
            errors=list(dict.fromkeys([*last_dead_letters(self._database), *retried])),
            oldest_age=max(behind, backlog.oldest_unpublished_age or 0.0),
            since_last_timer=seconds_since_last_timer(self._database),
        )

    def wait_until_midway(self, before: int) -> int:
        """Wait until the backlog has shrunk by a quarter from its peak or time runs out, and return its size.

        ``before`` is the size of the backlog when the consumers were resumed.
        """
        began = time.monotonic()
        deadline = began + _WORKER_START_TIMEOUT_SECONDS
        peak = before
        while (left := self.count()) > _BACKLOG_FRACTION_AT_KILL * peak and time.monotonic() < deadline:
            peak = max(peak, left)
            time.sleep(_POLL_INTERVAL_SECONDS)
        # Wait a little longer. The count drops when transactions end, so killing right now would often interrupt no
        # handler.
        time.sleep(min((time.monotonic() - began) / 3, _MAX_KILL_DELAY_SECONDS))
        return self.count()

    def count(self) -> int:
        """Return the number of unhandled events, or 0 if Redis is unavailable. This doesn't use the database."""
        with contextlib.suppress(BrokerUnavailableError):
            unhandled, _ = self._unhandled()
            return unhandled.total()
        return 0

    def consumers_have_worked(self) -> bool:
        """Return whether any handler has run yet, or False if the database is unavailable."""
        with contextlib.suppress(SQLAlchemyError, RelayError):
            return has_handled_an_event(self._database)
        return False

    def close(self) -> None:
        self._redis.close()

    def _unhandled(self) -> tuple[Counter[str], float]:
        """Return the number of unhandled events per consumer, and the age of the oldest in seconds."""
        shards_of = self._shards_of
        keys: Sequence[str] = sorted({key for keys in shards_of.values() for key in keys})
        shards = {shard.key: shard for shard in self._redis.read_state(keys).streams}
        unhandled: Counter[str] = Counter()
        behind = 0.0
        for name, its_keys in shards_of.items():
            for shard in (shards[key] for key in its_keys):
                group = next((each for each in shard.groups if each.name == name), None)
                if group is None:
                    unhandled[name] += shard.length or 0
                    behind = math.inf if shard.length else behind
                else:
                    # Redis can't always report the lag, so count at least one event if the group is behind.
                    unhandled[name] += max(group.pending + (group.lag or 0), int(group.behind > 0))
                    behind = max(behind, group.behind)
        return +unhandled, behind
