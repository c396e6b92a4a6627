"""Tracks the identities of the databases that this process has connected to. Every process runs this."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.identity import read_identity
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.sql.store import DatabaseState, TimelineStore
from zzol_relay.recovery.failover.timeline import Identity, OriginCounter, Timeline

_MAX_IDENTITIES = 8
_MAX_EARLIER_IDENTITIES = 64


class OwnDatabases:
    """Tracks this process's current and former databases, and calls ``on_new`` when it reaches a different one."""

    def __init__(
        self, database: Database, redis: Servers, settings: Settings, process: str, on_new: Callable[[Identity], None]
    ) -> None:
        self._process = process
        self._database = database
        self._store = TimelineStore(database)
        self._counters = OriginCounters(redis, settings.key_prefix)
        self._on_new = on_new
        self._earlier: list[Identity] = []
        self.redis = redis
        self.delivers_events = False
        """Whether this process delivers events. Operator tools don't, and they never create a deployment ID."""
        self.used: tuple[Identity, ...] = ()
        """The last few databases that this process has connected to, most recent first."""

    def read(self, *, with_shards: bool) -> DatabaseState:
        """Read the database's identity and state. Database errors propagate."""
        state = self._store.read(with_shards=with_shards)
        if self.delivers_events and not state.identity.deployment:
            read_identity(self._database, create=True)
            state = self._store.read(with_shards=with_shards)
        if self.delivers_events and self.used and self._is_new(state.identity):
            state = state if with_shards else self._store.read()
            self._register_origin(state)
        if self._is_new(state.identity):
            self.used = (state.identity, *self.used)[:_MAX_IDENTITIES]
            self._on_new(state.identity)
        return state

    def _is_new(self, identity: Identity) -> bool:
        return bool(identity.deployment) and identity not in self.used[:1]

    def _register_origin(self, state: DatabaseState) -> None:
        """Create a new primary's counter before any entry carries its origin, in case it fails again immediately.

        Without a counter, the worker would attribute those entries to another deployment. If Redis is unavailable or
        the process has only just started, ``FallbackCounter`` writes the counter later.
        """
        timeline = state.timeline.value
        count = timeline.count if timeline else 0
        counter = OriginCounter(state.identity, count=count, process=self._process, shards=state.shards)
        with suppress(BrokerError):
            self._counters.write(counter, if_missing=True)

    def read_earlier(self) -> bool:
        """Load the identities of the databases that have counters in Redis. Return False if Redis is unavailable."""
        try:
            _, counters = self._counters.read()
        except BrokerError:
            return False
        # Keep the origins we already know: Redis may have been emptied while a consumer still holds their entries.
        known = dict.fromkeys([*(counter.identity for counter in counters), *self._earlier])
        self._earlier = list(known)[:_MAX_EARLIER_IDENTITIES]
        return True

    def all(self) -> list[Identity]:
        """Return the databases in ``used``, plus those from the same deployments that ``read_earlier`` found."""
        deployments = {each.deployment for each in self.used}
        earlier = [each for each in self._earlier if each.deployment in deployments]
        return [*self.used, *earlier]

    def checked_to(self, timeline: Timeline) -> int:
        """Return the watermark that is valid for the data now in Redis. May raise ``BrokerUnavailableError``."""
        _, counters = self._counters.read()
        deployment = self.used[0].deployment if self.used else ""
        return timeline.rewound_for_copy(counters, deployment).checked_to
