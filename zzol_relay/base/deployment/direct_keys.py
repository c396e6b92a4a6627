"""Chooses the shards of direct events, also in a process that cannot query the database."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future

from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.keys import stream_keys

_log = get_logger("zzol_relay.direct")


class DirectKeys:
    """Caches the shard keys for direct events.

    ``by_stream`` has the keys of each stream. It is replaced when they change.

    They get stale if the database was not read for a while: the relay is not started, the database is down, or the
    process was frozen. A publisher then calls ``check``. Recorded events never rely on that: Redis may be an old copy.
    """

    def __init__(self, key_prefix: str, by_stream: Mapping[str, tuple[str, ...]]) -> None:
        self.by_stream = by_stream
        self._prefix = key_prefix
        self._guess: Callable[[], Mapping[str, int]] = dict
        self._fresh_for = math.inf
        self._fresh_until = math.inf

    def expire(self, after: float, guess: Callable[[], Mapping[str, int]]) -> None:
        """Let the keys go stale ``after`` seconds from each read. ``guess`` reads the shard counts from Redis."""
        self._guess = guess
        self._fresh_for = after
        self._fresh_until = -math.inf

    def confirm(self, read_at: float) -> None:
        """Record that the keys were current at this ``time.monotonic()``."""
        self._fresh_until = read_at + self._fresh_for

    def is_stale(self) -> bool:
        return time.monotonic() > self._fresh_until

    def check(self) -> None:
        """Adopt the shard counts that are cached in Redis. Raises ``RedisError`` if it does not respond."""
        started = time.monotonic()
        for name, shards in self._guess().items():
            if shards != len(self.by_stream[name]):
                _log.warning(
                    "direct events use the number of shards that Redis has noted",
                    extra={"stream": name, "shards": shards},
                )
                self.by_stream = {**self.by_stream, name: stream_keys(self._prefix, name, shards)}
        self.confirm(started)

    def check_soon(self) -> Future[None]:
        """``check`` on a new thread. Those of an event loop may all be waiting for the database."""
        return call_on_thread(self.check, name="zzol-relay-direct-keys")
