"""Keep a starting relay out of streams that another deployment uses, such as production's streams in staging.

Running processes announce their database's ID and location in Redis. A starting process is held back by any rule:

1. **Another database.** A listed deployment with our ``source`` and another ID has one of our streams. If its server
   had our name or address, ours may have replaced it, so it counts only while it runs. A database that has delivered
   events before is spared, because it may be production, whose record was lost with Redis's data.
2. **An older copy.** Redis has seen the database that our tables came from get further, at another address or in
   another schema. GTIDs that show ours to be its replica lift this rule, as does ``database-restored``.
3. **A copy of a running database.** A running deployment with our ID and another location has our ``source`` or one of
   our streams. A process announces itself only after writing its heartbeat, so the processes of a failed or read-only
   primary soon stop counting. The database that last had a worker is spared.

If the other side's heartbeat advances in our database, both locations lead to the same data.

A wrong refusal would be an outage. No owner is stored, a process that has been admitted is never checked again, and
direct events keep working if the database is down when the process starts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from datetime import datetime, timedelta

from sqlalchemy.exc import DBAPIError

from zzol_relay.base.context import ProcessContext
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.identity import read_beats, read_identity
from zzol_relay.base.deployment.redis.deployments import ANNOUNCE_INTERVAL_SECONDS, Deployment, read_deployments
from zzol_relay.base.deployment.sql.instances import heartbeat_timeout
from zzol_relay.base.deployment.sql.usage import has_checked_shards, has_delivered, read_stream_keys
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import error_code
from zzol_relay.base.redis.connections.gate import gate_of
from zzol_relay.base.redis.keys import logical_stream, prefix_of
from zzol_relay.operations.formatting import format_names
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.sql.store import DatabaseState, NamedRedis, TimelineStore
from zzol_relay.recovery.failover.timeline import Identity, OriginCounter, classify_databases, original_ahead_of

_log = get_logger("zzol_relay")

_MAX_START_DELAY_SECONDS = 6.0
"""How long ``start`` waits for another process's next heartbeat, which takes up to five seconds by default."""
_RECHECK_SECONDS = 0.25
_ADVICE = (
    "Give each deployment its own key_prefix or its own Redis. Use the source setting only for separately created"
    " databases that share streams on purpose"
)


class Admission:
    """Decides whether this process may use Redis, and closes the gate of its ``redis_url`` while it may not.

    ``is_current_redis`` returns whether the Redis that the database names is this process's Redis. ``on_change`` is
    called when ``refusal`` changes. Thread-safe.
    """

    def __init__(
        self,
        context: ProcessContext,
        is_current_redis: Callable[[NamedRedis], bool],
        on_change: Callable[[], None],
    ) -> None:
        self._database = context.database
        self._store = TimelineStore(context.database)
        self._settings = context.settings
        self._is_worker = context.is_worker
        self._is_current_redis = is_current_redis
        self._on_change = on_change
        self._gate = gate_of(self._settings.redis_url)
        self._gate.reason = ""
        self._lock = threading.Lock()
        self._streams: Collection[str] = ()
        self._may_block: Callable[[], bool] = lambda: False
        self._first_beats: dict[str, datetime] = {}
        self._was_established: dict[str, bool] = {}
        """The first answer for each deployment ID. A dump that is being loaded shows its events before its ID."""
        self._running: dict[tuple[str, str, str], tuple[Deployment, float]] = {}
        """The deployments that count as running, each with the ``time.monotonic()`` value at which that ends."""
        self._read_at = 0.0
        self.needs_check = False
        """Whether the relay has been started, and hasn't been admitted yet."""
        self.refusal = ""
        """Why another deployment keeps this process from using Redis, or an empty string."""
        self.fails_start = False
        """Whether the refusal makes ``start`` raise. A database that may have replaced the other one only waits."""

    def request(self, streams: Collection[str], may_block: Callable[[], bool]) -> None:
        """Begin checking. While ``may_block`` returns True, the first check can wait for another's heartbeat."""
        deadline = time.monotonic() + min(2 * self._settings.heartbeat_interval, _MAX_START_DELAY_SECONDS)
        self._may_block = lambda: time.monotonic() < deadline and may_block()
        self._streams = streams
        self.needs_check = True

    def check(self) -> None:
        """Admit the process if the rules allow it. Database errors propagate."""
        if not self.needs_check:
            return
        with self._lock:
            before = self.refusal
            while self.needs_check:
                self._check_once()
                is_waiting = bool(self.refusal) and not self.fails_start
                if not (is_waiting and self._may_block()):
                    break
                time.sleep(_RECHECK_SECONDS)
            self._may_block = lambda: False
            if self.refusal == before:
                return
            if self.refusal:
                _log.error("this process uses no stream", extra={"reason": self.refusal})
            else:
                _log.info("no other deployment keeps this process from using its streams any longer")
        self._on_change()

    def forget_outage(self) -> None:
        """Open the gate if it is closed only because Redis didn't answer."""
        self._gate.reason = self.refusal

    def _check_once(self) -> None:
        try:
            self._decide()
        except BrokerUnavailableError as error:
            # Keep the other threads from using Redis before we have read the list.
            self._gate.reason = self.refusal or str(error)
        except Exception:
            self.forget_outage()
            raise

    def _decide(self) -> None:
        own_id, location = read_identity(self._database, create=True)
        state = self._store.read(with_shards=False)
        timeline = state.timeline.value
        if own_id not in self._was_established:
            self._was_established[own_id] = self._is_established(state)
        is_established = self._was_established[own_id]
        if is_established and timeline is not None and timeline.origin == state.identity.origin:
            self._set_refusal("")
            self.needs_check = False
            return
        beating = self._read_beating()
        listed, running, counters = self._read_deployments()
        running = [each for each in running if each.process not in beating]

        dropped = [each.identity for each in classify_databases(state.identity, None, counters).dropped]
        namesakes = {each.deployment for each in dropped} | {each.id for each in listed if each.database == location}
        # One server can't hold two versions of the same tables.
        gone = {each.deployment for each in dropped if state.identity.is_on_server_of(each)}
        replaced = gone | namesakes.difference(each.id for each in running)
        ours = [each for each in listed if each.id == own_id or each.id in replaced]
        source = self._settings.source
        strangers = [] if is_established else [each for each in listed if each not in ours and each.source == source]
        is_original = timeline is not None and timeline.was_saved_in(state.identity)
        originals = [] if is_original else [each for each in running if each.id == own_id and each.database != location]

        # A worker also publishes to the streams that it doesn't declare, and so does a copy that declares none.
        prefix = self._settings.key_prefix
        needs_keys = (strangers and self._is_worker) or (originals and not self._streams)
        polled_keys = read_stream_keys(self._database, prefix) if needs_keys else set()
        streams = {*self._streams, *(logical_stream(key) for key in polled_keys if prefix_of(key) == prefix)}
        # Deployments that already share a stream keep running, and get a warning.
        new_streams = streams.difference(*(each.streams for each in ours))
        for other in strangers:
            if shared := new_streams & other.streams:
                is_namesake = other.id in namesakes
                self._set_refusal(self._why_stranger(location, other, shared, is_namesake), fails_start=not is_namesake)
                return

        if ahead := self._original_ahead(counters, beating):
            self._set_refusal(_why_older_copy(location, ahead))
            return

        for other in originals:
            # A clone's tables still name the original's streams, so prefer the declared ones.
            if other.source == source or other.streams.intersection(self._streams or streams):
                self._set_refusal(_why_copy(location, other))
                return

        self._set_refusal("")
        # A worker with nothing to publish stays pending until its database shows which streams it has.
        self.needs_check = bool(strangers) and self._is_worker and not streams and not polled_keys

    def _set_refusal(self, reason: str, *, fails_start: bool = False) -> None:
        self._gate.reason = reason
        self.refusal = reason
        self.fails_start = fails_start

    def _original_ahead(self, counters: Sequence[OriginCounter], beating: Collection[str]) -> Identity | None:
        # Only lost commits can put a counter ahead of a timeline that is read after it.
        state = self._store.read(with_shards=False)
        original = original_ahead_of(state.identity, state.timeline.value, counters)
        if original is None or original.process in beating:
            return None
        was_replica = state.identity.was_replica_of(original.identity, self._store.replicated_servers())
        return None if was_replica or self._restore_was_reported() else original.identity

    def _restore_was_reported(self) -> bool:
        try:
            return self._store.restore_was_reported()
        except DBAPIError as error:
            if not is_denied(error):
                raise
            # A worker can read the audit log. Once it has taken over, this process is admitted too.
            return False

    def _is_established(self, state: DatabaseState) -> bool:
        if has_delivered(self._database):
            return True
        # Direct events leave no rows, and the cleanup deletes old ones. A worker's record of the shards remains.
        named = state.redis.value
        has_used_this_redis = named is not None and self._is_current_redis(named)
        return has_used_this_redis and has_checked_shards(self._database, self._settings.key_prefix)

    def _read_beating(self) -> set[str]:
        """Return the processes whose heartbeat has advanced in our database since we first saw it, and is recent.

        A heartbeat that is only new or newer may have come with a dump.
        """
        beats = read_beats(self._database)
        self._first_beats = {process: self._first_beats.get(process, at) for process, at in beats.items()}
        oldest = self._database.now() - timedelta(seconds=heartbeat_timeout(self._settings.heartbeat_interval))
        return {process for process, at in beats.items() if at != self._first_beats[process] and at > oldest}

    def _read_deployments(self) -> tuple[list[Deployment], list[Deployment], list[OriginCounter]]:
        """Return the listed deployments, the running ones, and the counters. Raises ``BrokerUnavailableError``.

        Running deployments are remembered, so that they have time to announce themselves again after a restart, an
        outage or the loss of the list.
        """
        timeout = 2 * (ANNOUNCE_INTERVAL_SECONDS + self._settings.heartbeat_interval)
        now, listed, counters = self._read_redis()
        if time.monotonic() - self._read_at > timeout / 3:
            # An outage of either server has kept us from checking, and may have kept the others from announcing.
            self._running = {key: (each, time.monotonic() + timeout) for key, (each, _) in self._running.items()}
        self._read_at = time.monotonic()
        for each in listed:
            if each.stopped:
                continue
            key = (each.id, each.database, each.source)
            _, known_end = self._running.get(key, (each, 0.0))
            self._running[key] = (each, max(known_end, time.monotonic() + timeout - abs(now - each.at)))
        self._running = {key: (each, end) for key, (each, end) in self._running.items() if end > time.monotonic()}
        running = [each for each, _ in self._running.values()]
        return [*listed, *running], running, counters

    def _read_redis(self) -> tuple[int, list[Deployment], list[OriginCounter]]:
        url_without_gate = str(self._settings.redis_url)
        now = 0
        listed: list[Deployment] = []
        try:
            with closing(Servers(url_without_gate, timeout=self._settings.redis_timeout)) as servers:
                now, listed = read_deployments(servers, self._settings.key_prefix)
                return now, listed, OriginCounters(servers, self._settings.key_prefix).read_without_time()
        except BrokerUnavailableError as error:
            # Waiting wouldn't make the key readable, and the streams may work nevertheless.
            if error_code(error.__cause__) in ("NOPERM", "WRONGTYPE"):
                return now, listed, []
            raise

    def _why_stranger(self, location: str, other: Deployment, shared: Collection[str], is_namesake: bool) -> str:
        delete_keys = f"delete all Redis keys that match {self._settings.key_prefix}:*, unless others still use them"
        remedy = "this process soon continues by itself" if is_namesake else f"you can instead {delete_keys}"
        return (
            f"the database {location} would share {format_names(sorted(shared), 'stream')} with another deployment,"
            f" whose database is {other.database}. {_ADVICE}. If the other deployment is gone for good, {remedy}"
        )


def _why_older_copy(location: str, original: Identity) -> str:
    return (
        f"the database {location} is an older copy of {original.tables}* on {original.server or 'this machine'}, which"
        f" has used the same Redis and key_prefix. {_ADVICE}. Only if the original is gone for good and this database"
        " replaces it, stop the original's processes and run 'zzol-relay database-restored'"
    )


def _why_copy(location: str, other: Deployment) -> str:
    return (
        f"the database {location} seems to be a copy of {other.database}, whose processes use the same Redis and"
        f" key_prefix. {_ADVICE}. After a failover, stop the old database or its processes, and this process continues"
        " by itself"
    )
