"""Decide whether this process's Redis is the one that the deployment publishes to. This runs in every process."""

from __future__ import annotations

import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.heartbeat import RedisRole
from zzol_relay.base.deployment.sql.instances import Instance, InstanceStore, heartbeat_timeout
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.fences import Fences
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.reporting.masking import mask_value
from zzol_relay.recovery.failover.redis.counters import OriginCounters, RedisId
from zzol_relay.recovery.failover.sql.store import DatabaseState, NamedRedis, TimelineStore
from zzol_relay.recovery.failover.timeline import short_hash
from zzol_relay.recovery.moves.redis_choice import Outages, RedisUser, may_take_over

_log = get_logger("zzol_relay")

_MAX_RETIRED_SERVERS = 16
_ADDRESS_PASSWORD = re.compile(r"(://[^:/?#@\s]*:)[^\s'\"]*@")
_ADDRESS_QUERY_PASSWORD = re.compile(r"([?&,;][\w-]*(?:pass(?:word|wd)|pwd)=)[^&\s'\"]*", re.IGNORECASE)


class CurrentRedis:
    """Tracks the role of this process's Redis (current, next or retired), and makes it current when the rules allow.

    ``on_change`` is called with each new role. ``beat`` writes this process's heartbeat.

    Each Redis is identified by a random ID stored in one of its keys. A process that knows the ID restores it after a
    data loss, so a wiped Redis keeps its identity.
    """

    def __init__(
        self,
        database: Database,
        redis: Servers,
        settings: Settings,
        *,
        is_worker: bool,
        beat: Callable[[], None],
        on_change: Callable[[RedisRole], None],
    ) -> None:
        self._database = database
        self._redis = redis
        self._settings = settings
        self._is_worker = is_worker
        self._beat = beat
        self._on_change = on_change
        self._store = TimelineStore(database)
        self._address = _address_of(settings)
        self._heartbeat_timeout = heartbeat_timeout(settings.heartbeat_interval)
        self._outages = Outages(self._heartbeat_timeout / 3, is_regular=False)
        self._not_before = 0.0
        self._lock = threading.Lock()
        self._announced = RedisRole.CURRENT
        self.role = RedisRole.CURRENT
        self.id = ""
        """The ID of this process's Redis, or '' if it isn't known yet."""

    @contextmanager
    def beating(self, *, is_loop: bool = True) -> Iterator[None]:
        """Wrap a heartbeat write in order to track database outages."""
        if is_loop:
            self._outages.is_regular = True
        try:
            yield
        except Exception:
            self._outages.failed()
            raise
        self._outages.succeeded(time.monotonic())

    def delay_takeover(self) -> None:
        """Delay any takeover after a database failover: the new server may lack the heartbeats of live processes."""
        self._not_before = time.monotonic() + 2 * self._settings.heartbeat_interval

    def follow(self, named: NamedRedis | None) -> None:
        """Update the role from the record that was just read from the database. No I/O."""
        with self._lock:
            if named is not None and named.address == self._address:
                self.id = named.id
            if named is None or self.id == named.id:
                role = RedisRole.CURRENT
            else:
                role = RedisRole.RETIRED if self.id in named.retired else RedisRole.NEXT
            if role is not self.role:
                self.role = role
                self._on_change(role)

    def is_current(self, named: NamedRedis | None) -> bool:
        """Return whether ``named``, the database's record of the current Redis, refers to this process's Redis.

        Unlike this check, the cached ``role`` may be stale, and is only a guess until ``follow`` is first called.
        """
        return named is None or named.address == self._address or named.id == self.id

    def identify(self, state: DatabaseState) -> bool:
        """Check the ID stored in Redis, and take over if the rules allow. Database errors propagate.

        Return True if the deployment has just moved to this Redis, in which case its shards are in new epochs.
        """
        has_moved = False
        with suppress(BrokerError):
            has_moved = self._identify(state)
            self._log_role_change()
        return has_moved

    def sign_off(self) -> None:
        """Record that this worker is stopping. Call this before deleting its heartbeat. Database errors propagate.

        This starts the 30-second wait before another Redis may take over for lack of a worker. The poller lease can't
        provide that time, because a running worker also gives up the lease while its Redis is down.
        """
        if self._is_worker and self.id and self.role is RedisRole.CURRENT:
            self._store.record_worker_activity()

    def _identify(self, state: DatabaseState) -> bool:
        key = RedisId(self._redis, self._settings.key_prefix, state.identity.deployment)
        named = state.redis.value
        found = key.read()
        if named is not None and self.id == named.id:
            if found != self.id:
                key.write(self.id)
            self._stay_visible()
            if named.address != self._address and self._all_use_our_url():
                self._save_as_current(state, retired=named.retired, moved_at=named.moved_at)
            return False
        self.id = found or key.offer(self.id or secrets.token_hex(8))
        self.follow(named)
        if named is None:
            self._save_as_current(state, retired=(), moved_at=None)
            return False
        if self.id == named.id or not self._may_take_over(named):
            return False
        # Write a heartbeat first. Otherwise other processes would consider this Redis unused and take over in turn.
        with self.beating(is_loop=False):
            self._beat()
        # Check again, because writing the heartbeat may have revealed a recent database outage.
        return self._may_take_over(named) and self._take_over(state, named)

    def _all_use_our_url(self) -> bool:
        """Return whether all live processes on this Redis use the same URL as this process.

        If so, the caller stores the new address in the database, so that processes can identify the current Redis even
        while that server is down.
        """
        processes = InstanceStore(self._database).all()
        living = (each for each in processes if not each.is_silent(self._settings.heartbeat_interval))
        urls = {each.heartbeat.redis_url for each in living if each.heartbeat.redis == self.id}
        return urls == {mask_value(self._settings.redis_url)}

    def _stay_visible(self) -> None:
        """Renew an overdue heartbeat after a move. A relay that only calls ``run_once`` has no heartbeat loop."""
        last = self._outages.last_success
        if last is not None and time.monotonic() - last > self._settings.heartbeat_interval:
            with self.beating(is_loop=False):
                self._beat()

    def _may_take_over(self, named: NamedRedis) -> bool:
        now = time.monotonic()
        if now < self._not_before:
            return False
        activity = self._store.activity()

        def is_too_long(age: float) -> bool:
            return min(self._outages.age_excluding_outage(age, now), activity.uptime) > self._heartbeat_timeout

        living = [RedisUser(self.id, self._is_worker)]
        for process in InstanceStore(self._database).all():
            redis = process.heartbeat.redis
            if redis and not is_too_long(process.beat_age):
                living.append(RedisUser(redis, "worker" in process.role))
        return may_take_over(self.id, named.id, living, worker_is_overdue=is_too_long(activity.without_worker))

    def _take_over(self, state: DatabaseState, former: NamedRedis) -> bool:
        self._announce_loss()
        retired = [each for each in (former.id, *former.retired) if each != self.id]
        has_moved = self._save_as_current(
            state, retired=tuple(retired[:_MAX_RETIRED_SERVERS]), moved_at=self._database.now()
        )
        if has_moved:
            _log.warning("the deployment has moved to this Redis; its streams are filled from the outbox")
        return has_moved

    def _save_as_current(self, state: DatabaseState, *, retired: tuple[str, ...], moved_at: datetime | None) -> bool:
        """Store this Redis as the current one. Return False if another process won the race."""
        named = NamedRedis(id=self.id, address=self._address, retired=retired, moved_at=moved_at)
        is_saved = self._store.save_redis(state, named)
        if is_saved:
            self.follow(named)
        return is_saved

    def _announce_loss(self) -> None:
        """Start a new epoch in each shard, as after a data loss.

        Even if this Redis has entries of its own, it lacks the events published while another Redis was current.
        """
        for name, shards in LayoutStore(self._database).shards().items():
            for key in stream_keys(self._settings.key_prefix, name, shards):
                Fences(self._redis).fence_as_loss(key)

    def _log_role_change(self) -> None:
        if self.role is self._announced:
            return
        self._announced = self.role
        if self.role is RedisRole.NEXT:
            _log.warning(
                "the deployment still uses another Redis; this process publishes no recorded events until the"
                " processes that use that Redis have stopped"
            )
        elif self.role is RedisRole.RETIRED:
            _log.error(
                "the deployment has moved away from this Redis, so this process publishes no recorded events",
                extra={"fix": "correct redis_url. If it is right, stop the processes that use another Redis"},
            )


def why_not_current(database: Database, redis: Servers, settings: Settings) -> str:
    """Return why an operator command must not update the database based on this Redis's contents, or '' if it may.

    This check is read-only. Database and Redis errors propagate.
    """
    state = TimelineStore(database).read()
    named = state.redis.value
    if named is None or named.address == _address_of(settings):
        return ""
    found = RedisId(redis, settings.key_prefix, state.identity.deployment).read()
    if found in named.retired:
        return "the deployment has moved away from this Redis; correct redis_url, or start your processes on it first"
    if found != named.id and _users(named, InstanceStore(database).all(), settings):
        return "the deployment's processes publish to another Redis; correct redis_url, or wait until the move is over"
    return ""


def is_another_redis(database: Database, redis: Servers, settings: Settings, processes: Sequence[Instance]) -> bool:
    """Return whether the deployment is running but none of its ``processes`` uses this Redis.

    This check is read-only. Database and Redis errors propagate.
    """
    state = TimelineStore(database).read()
    named = state.redis.value
    if named is None:
        return False
    users = [each for each in _users(named, processes, settings) if each.circuit != "open"]
    if not users:
        return False
    found = RedisId(redis, settings.key_prefix, state.identity.deployment).read()
    living = [each for each in processes if not each.is_silent(settings.heartbeat_interval)]
    if found:
        return all(each.heartbeat.redis != found for each in living)
    if named.address != _address_of(settings):
        return True
    # The same address can refer to different servers, such as localhost on two machines. If this is the right Redis and
    # it was merely wiped, a worker recreates its failover detection counter within a second.
    _, counters = OriginCounters(redis, settings.key_prefix).read()
    return not counters and any("worker" in each.role and each.heartbeat.redis for each in users)


def _address_of(settings: Settings) -> str:
    """Hash the Redis URL. All releases must store the same hash, so this doesn't depend on ``mask_url``."""
    url = _ADDRESS_PASSWORD.sub(r"\1***@", settings.redis_url)
    url = _ADDRESS_QUERY_PASSWORD.sub(r"\1***", url)
    return short_hash(url)


def _users(named: NamedRedis, processes: Sequence[Instance], settings: Settings) -> list[Instance]:
    living = (each for each in processes if not each.is_silent(settings.heartbeat_interval))
    return [each for each in living if each.heartbeat.redis == named.id]
