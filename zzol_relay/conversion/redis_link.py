"""Send raw commands to a Redis server or cluster.

Replies aren't decoded, because other programs may have written arbitrary bytes.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import redis
from redis.exceptions import OutOfMemoryError, RedisError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code
from zzol_relay.base.redis.connections.redis_py_versions import get_connection
from zzol_relay.base.reporting.masking import mask_value

Command = tuple[Any, ...]

_MIN_TIMEOUT_SECONDS = 10.0
_SCAN_COUNT = 2000
_FULL = 0.9
"""The fraction of ``maxmemory`` at which copying stops, so that Redis doesn't evict data that isn't copied yet."""
_NO_ROOM = "Redis has no room for a second copy of a stream; raise its maxmemory, and migrate again"
_LEASE_MS = 30_000
"""A killed conversion blocks the next one until this lease expires."""
_RENEW_AFTER_SECONDS = 2.0
_RENEW = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('PEXPIRE', KEYS[1], ARGV[2])"


class RedisLink:
    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._token = uuid.uuid4().hex
        self._leased_keys: list[str] = []
        self._renewed_at = 0.0

    @contextmanager
    def lease(self, prefixes: Iterable[str], on_wait: Callable[[], None]) -> Iterator[None]:
        """Lock out other conversions of these key prefixes. The migration lock only covers one set of tables."""
        try:
            for key in sorted(f"{prefix}:conversion" for prefix in prefixes):
                self._take(key, on_wait)
            yield
        finally:
            keys, self._leased_keys = self._leased_keys, []
            with suppress(RedisError):
                self.send([("EVAL", _RENEW, 1, key, self._token, 0) for key in keys])

    def _take(self, key: str, on_wait: Callable[[], None]) -> None:
        take = ("SET", key, self._token, "NX", "PX", _LEASE_MS)
        try:
            if not self.ask(*take):
                on_wait()
                while not self.ask(*take):
                    time.sleep(0.1)
        finally:
            # Track the key for release even after an error, because the SET may have reached Redis.
            self._leased_keys.append(key)

    def _renew_lease(self) -> None:
        if self._leased_keys and time.monotonic() - self._renewed_at >= _RENEW_AFTER_SECONDS:
            self._renewed_at = time.monotonic()
            if not all(self._send([("EVAL", _RENEW, 1, key, self._token, _LEASE_MS) for key in self._leased_keys])):
                raise BrokerUnavailableError("the conversion's lock in Redis has expired or was lost; migrate again")

    def send(self, commands: Sequence[Command]) -> list[Any]:
        """Pipeline the commands and return their replies in order. Raise the first error, if any."""
        self._renew_lease()
        return self._send(commands)

    def _send(self, commands: Sequence[Command]) -> list[Any]:
        replies: dict[int, Any] = {}
        for client, indexes in self._servers.split([_key_of(each) for each in commands]) if commands else ():
            replies.update(zip(indexes, _exchange(client, [commands[index] for index in indexes]), strict=True))
        return [replies[index] for index in range(len(commands))]

    def ask(self, *command: Any) -> Any:
        return self.send([command])[0]

    def scan(self, pattern: str, kind: str | None = None) -> Iterator[list[str]]:
        """Yield pages of matching keys from all servers. A key may appear more than once."""
        options = ("MATCH", pattern, "COUNT", _SCAN_COUNT, *(("TYPE", kind) if kind else ()))
        for client in self._servers.all():
            cursor = None
            while cursor != b"0":
                self._renew_lease()
                ((cursor, keys),) = _exchange(client, [("SCAN", cursor or 0, *options)])
                if keys:
                    yield [key.decode(errors="replace") for key in keys]

    def refuse_if_full(self) -> None:
        for client in self._servers.all():
            memory: Any = client.info("memory")
            if memory.get("maxmemory") and memory["used_memory"] > _FULL * memory["maxmemory"]:
                raise BrokerError(_NO_ROOM)


@contextmanager
def open_redis(settings: Settings) -> Iterator[RedisLink]:
    """Yield a ``RedisLink``, translating Redis errors raised in the block into ``BrokerError``."""
    servers = Servers(settings.redis_url, timeout=max(settings.redis_timeout, _MIN_TIMEOUT_SECONDS))
    try:
        yield RedisLink(servers)
    except OutOfMemoryError as error:
        raise BrokerError(_NO_ROOM) from error
    except RedisError as error:
        kind = BrokerError if error_code(error) else BrokerUnavailableError
        raise kind(
            "tables from the pre-release version 676a3a6 must be converted together with their streams, but Redis at"
            f" {mask_value(settings.redis_url)} failed ({describe(error)}). Migrate again with the URL of that"
            " version's Redis (--redis-url, ZZOL_REDIS_URL, or redis_url= in Python), as a user who may run all"
            " commands"
        ) from error
    finally:
        servers.close()


def _key_of(command: Command) -> str:
    key: str = command[{"EVAL": 3, "XINFO": 2, "XGROUP": 2}.get(command[0], 1)]
    return key


def _exchange(client: redis.Redis, commands: Sequence[Command]) -> list[Any]:
    connection: Any = get_connection(client.connection_pool)
    try:
        connection.send_packed_command(connection.pack_commands(commands))
        return [connection.read_response(disable_decoding=True) for _ in commands]
    except BaseException:
        # Don't reuse the connection: unread replies may still be in flight.
        connection.disconnect()
        raise
    finally:
        client.connection_pool.release(connection)
