"""A Sentinel that fails over when a test asks for it, also after the machine has stood still."""

from collections.abc import Iterator
from contextlib import contextmanager

import redis

from loadtest.harness.sentinel import SentinelServer
from zzol_relay.embedded import RedisServer

_LONG_TIMEOUT_MS = 60_000


@contextmanager
def relaxed_sentinel(primary: RedisServer, down_after_ms: int = _LONG_TIMEOUT_MS) -> Iterator[SentinelServer]:
    """After a freeze of 2 s, an ordinary Sentinel distrusts its clock, and does nothing for 30 s. That is "TILT"."""
    with SentinelServer(primary, down_after_ms=down_after_ms) as sentinel:
        with redis.Redis.from_url(sentinel.url, socket_timeout=_LONG_TIMEOUT_MS / 1000) as client:
            client.execute_command("SENTINEL", "DEBUG", "tilt-period", 1)
        yield sentinel
