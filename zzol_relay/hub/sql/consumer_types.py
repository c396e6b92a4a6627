"""Determine which event types a consumer handles. It may run in other processes, so this reads their heartbeats.

The heartbeats are cached across snapshots. A stale cache could make a client miss an event whose type only a new
process handles. However, a process registers as a member of a shard in Redis before reading from it, so any membership
change invalidates the cache.

The cache isn't used if any member has an explicit ``consumer_name``, because a new process may be waiting to take over
that name without having registered yet.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.instances import Instance, heartbeat_timeout, read_instances
from zzol_relay.base.matched_texts import ALL_TYPES
from zzol_relay.base.redis.keys import AUTO_NAMED_SUFFIX

_DENIED = (1142, 1143)
"""MySQL's error codes for a missing table privilege and a missing column privilege."""
_MAX_REUSE_SECONDS = 30.0


class HandledTypes(NamedTuple):
    """The event types that a consumer handles. ``names`` is joined with ", ", as in a heartbeat."""

    names: str

    def ignores(self, type_: str) -> bool:
        return f", {type_}, " not in f", {self.names}, "


class Membership(NamedTuple):
    """A consumer's members in one shard. This process saw no change in them between ``since`` and ``until``."""

    consumer: str
    tokens: frozenset[bytes]
    since: float
    until: float


class _Declared(NamedTuple):
    """The number of live processes that run a consumer, and the union of the event types they handle."""

    processes: int
    types: HandledTypes | None


class _Heartbeats(NamedTuple):
    """Heartbeat data read no earlier than ``read_at``. No live process had a heartbeat older than ``max_age``."""

    read_at: float
    max_age: float
    consumers: Mapping[str, _Declared]

    def are_valid_for(self, membership: Membership) -> bool:
        # A new member may join before writing its first heartbeat, so keep rereading with exponential backoff.
        stable_seconds = self.read_at - membership.since
        return stable_seconds >= 0 and membership.until - self.read_at < min(stable_seconds, _MAX_REUSE_SECONDS)


class ConsumerTypes:
    """Caches each consumer's event types. Thread-safe without a lock, since a lost update only costs an extra query."""

    def __init__(self, tables: Tables, heartbeat_interval: float) -> None:
        self._tables = tables
        self._interval = heartbeat_interval
        self._memberships: dict[tuple[str, str], Membership] = {}
        self._heartbeats: _Heartbeats | None = None

    def observe(self, key: str, consumer: str, tokens: frozenset[bytes] | None) -> Membership:
        """Record a shard's current members. ``tokens=None`` means they are unknown, which counts as a change."""
        now = time.monotonic()
        last = self._memberships.get((key, consumer))
        is_auto_named = all(token.endswith(AUTO_NAMED_SUFFIX.encode()) for token in tokens or ())
        since = last.since if is_auto_named and last is not None and last.tokens == tokens else now
        membership = Membership(consumer, tokens or frozenset(), since, now)
        self._memberships[key, consumer] = membership
        return membership

    def read(self, connection: Connection, membership: Membership) -> HandledTypes | None:
        """Return the event types handled by any of the consumer's live processes.

        Return None if the consumer might handle every type, or if the database user isn't allowed to read heartbeats.
        The transaction must have begun after ``observe`` returned ``membership``.
        """
        heartbeats = self._heartbeats
        if heartbeats is None or not heartbeats.are_valid_for(membership):
            heartbeats = self._read_heartbeats(connection, heartbeats, membership.until)
            self._heartbeats = heartbeats
        declared = heartbeats.consumers.get(membership.consumer)
        # A member without a heartbeat may handle any type.
        if declared is None or declared.processes < len(membership.tokens):
            return None
        return declared.types

    def _read_heartbeats(self, connection: Connection, last: _Heartbeats | None, read_at: float) -> _Heartbeats:
        # An expired heartbeat stays expired until it is rewritten, so only the first query needs to read every row.
        max_age = None if last is None else last.max_age + time.monotonic() - last.read_at
        try:
            instances = read_instances(connection, self._tables, max_age)
        except DBAPIError as error:
            if error_code(error) not in _DENIED:
                raise
            instances = []
        live = [each for each in instances if not each.is_silent(self._interval)]
        oldest = max((each.beat_age for each in live), default=0.0)
        names = {name for each in live for name in each.declares("consumers")}
        consumers = {name: _declared(live, name) for name in names}
        return _Heartbeats(read_at, oldest + heartbeat_timeout(self._interval), consumers)


def _declared(live: Sequence[Instance], consumer: str) -> _Declared:
    processes = [each for each in live if consumer in each.declares("consumers")]
    found = set()
    for process in processes:
        names = process.reported("settings").get(f"consumers.{consumer}.types")
        if not isinstance(names, str) or names == ALL_TYPES:
            return _Declared(len(processes), None)
        found.add(names)
    return _Declared(len(processes), HandledTypes(", ".join(found)))
