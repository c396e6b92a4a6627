"""Maintain the origin counters while no worker does, so that lossy failovers stay detectable. Runs in every process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.sql.store import TimelineStore
from zzol_relay.recovery.failover.timeline import Identity, OriginCounter, classify_databases


class FallbackCounter:
    """Creates a counter for each new origin (source database), and increments it after events are sent.

    Without a counter, a worker that starts later would attribute the origin's entries to another deployment. Without
    the increments, it couldn't distinguish a restore from an operator deleting rows.
    """

    def __init__(
        self,
        database: Database,
        redis: Servers,
        settings: Settings,
        *,
        process: str,
        used: Callable[[], Sequence[Identity]],
    ) -> None:
        self._store = TimelineStore(database)
        self._counters = OriginCounters(redis, settings.key_prefix)
        self._process = process
        self._used = used
        self._origin = ""
        self._sent = 0

    def run_once(self, sent: int) -> None:
        """Update the counter if needed. Database errors propagate.

        ``sent`` is the total number of events that this process has published at commit time.
        """
        used = self._used()
        if not used:
            return
        must_count = sent != self._sent and not self._store.activity().has_poller
        with suppress(BrokerUnavailableError):
            if must_count or used[0].origin != self._origin:
                self._write(used, must_count=must_count)
            self._sent = sent

    def _write(self, used: Sequence[Identity], *, must_count: bool) -> None:
        _, counters = self._counters.read()
        state = self._store.read()
        if not state.identity.deployment:
            return
        timeline = state.timeline.value
        count = timeline.count if timeline else 0
        # Don't increment while a counter is ahead of the timeline: that would destroy the evidence of a lossy failover.
        is_behind = classify_databases(state.identity, timeline, counters, used=used).highest_count > count
        has_counted = must_count and not is_behind and self._store.count_up(state)
        if has_counted:
            count += 1
        checked_to = next((each.checked_to for each in counters if each.identity.origin == state.identity.origin), 0)
        counter = OriginCounter(
            state.identity, count=count, process=self._process, shards=state.shards, checked_to=checked_to
        )
        self._counters.write(counter, if_missing=not has_counted)
        self._origin = state.identity.origin
