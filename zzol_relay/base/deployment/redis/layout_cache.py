"""A copy of each stream's number of shards in Redis, for processes that send direct events without a database.

Redis may lose the cached count, or be restored with an older one. So the latest read from the database wins, and a
process that relies on the cache records that "guess" in Redis before it sends. Other processes can then detect a wrong
guess, even after that process has died.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from redis.exceptions import RedisError

from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code
from zzol_relay.base.redis.keys import ShardKeys, stream_key
from zzol_relay.base.redis.scripts import read_script

_SCRIPT = read_script(__package__, "layout_cache.lua")
_LONG_AGO_MS = 10 * 365 * 24 * 3600 * 1000


class Reading(NamedTuple):
    """The shard counts in the database at this ``time.monotonic()``. ``changing`` has the streams in a reshard."""

    shards: Mapping[str, int]
    at: float
    changing: Mapping[str, int] = {}


class CachedLayout(NamedTuple):
    """The cached shard count of a stream; ``shards`` is 0 if there is none.

    Direct events may go to wrong shards until ``wrong_until``, if that is not
    0. Both times are Unix milliseconds by the clock of Redis."""

    shards: int
    wrong_until: int
    now: int


class LayoutCache:
    """Reads and corrects the cache. A process relies on a cached count for ``trust`` seconds. Thread-safe."""

    def __init__(self, servers: Servers, key_prefix: str, trust: float) -> None:
        self.reading = Reading({}, 0.0)
        self._servers = servers
        self._prefix = key_prefix
        self._trust = trust
        # The number that this process has last relied on, and until when.
        self._guesses: dict[str, tuple[int, float]] = {}

    def guess(self, own: Mapping[str, int]) -> dict[str, int]:
        """The shard counts for direct events from now on: the cached ones, or else ``own``.

        Raises ``RedisError`` if a single Redis does not answer, or cannot read its data yet.
        """
        replies = self._run_script(own, trust=round(self._trust * 1000))
        failures = [reply for reply in replies.values() if isinstance(reply, Exception) and _is_transient(reply)]
        # In a cluster, the other nodes can take events all the same.
        if failures and self._servers.single is not None:
            raise RedisError(describe(failures[0]))
        numbers = {**own, **{name: cached.shards for name, cached in _parse_replies(replies).items() if cached.shards}}
        until = time.monotonic() + self._trust
        self._guesses = {name: (count, until) for name, count in numbers.items()}
        return numbers

    def has_guessed(self) -> bool:
        """Whether this process has just relied on the cache."""
        return any(time.monotonic() < until + self._trust for _, until in self._guesses.values())

    def compare(self, own: Mapping[str, int], *, notified_until: int = 0) -> dict[str, CachedLayout]:
        """Correct the cached counts that are older than ``reading``. Leaves out the streams for which Redis fails.

        Wrong guesses that ended up to ``notified_until`` are forgotten.
        """
        return _parse_replies(self._run_script(own, notified_until=notified_until))

    def _run_script(self, own: Mapping[str, int], *, trust: int = 0, notified_until: int = 0) -> dict[str, Any]:
        if not own:
            return {}
        names = list(own)
        # Other threads replace these.
        reading = self.reading
        guesses = self._guesses
        now = time.monotonic()
        keys = [stream_key(self._prefix, name, 0) for name in names]

        def command(name: str, key: str) -> tuple[Any, ...]:
            number: tuple[int, int | str] = (own[name], "")
            if name in reading.shards:
                read_ms_ago = round((now - reading.at) * 1000)
                number = (reading.shards[name], read_ms_ago)
            elif name in reading.changing:
                # The reshard writes its number to Redis first. So ours only fills an empty cache.
                number = (reading.changing[name], _LONG_AGO_MS)
            # Send the guess again, because Redis may have lost it while this process was sending.
            guessed, until = guesses.get(name, (0, 0.0))
            recent: tuple[int | str, int | str] = ("", "")
            if guessed and now < until + self._trust:
                ms_left = round((until - now) * 1000)
                recent = (guessed, ms_left)
            arguments = (*number, trust or "", *recent, notified_until or "")
            return ("EVAL", _SCRIPT, 1, ShardKeys(key).shard, *arguments)

        replies: dict[str, Any] = {}
        commands = [(key, command(name, key)) for name, key in zip(names, keys, strict=True)]
        with suppress(RedisError):
            replies = dict(zip(names, self._servers.ask(commands), strict=True))
        if any(isinstance(reply, Exception) for reply in replies.values()):
            self._servers.refresh()
        return replies


def _is_transient(error: Exception) -> bool:
    """Whether the error is transient. Redis may have a cached count then, and would soon accept misrouted events."""
    return error_code(error) in ("", "LOADING", "BUSY", "MASTERDOWN")


def _parse_replies(replies: Mapping[str, Any]) -> dict[str, CachedLayout]:
    return {
        name: CachedLayout(*reply)
        for name, reply in replies.items()
        if isinstance(reply, list) and 0 <= reply[0] <= 1024
    }
