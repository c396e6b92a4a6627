"""This process's view of each stream's layout: its current number of shards, and their keys."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future

import msgspec

from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.events.event import Event
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.keys import key_among, stream_keys

_log = get_logger("zzol_relay.streams")
_direct_log = get_logger("zzol_relay.direct")


class KnownLayouts(Mapping[str, Stream]):
    """The ``declared`` streams by name, each with the shards that it has now. Any thread may read it.

    It also knows the keys of streams that only other processes declare, because a poller publishes their events.
    """

    def __init__(self, key_prefix: str, declared: Mapping[str, Stream]) -> None:
        self.declared = declared
        self.durable: frozenset[str] = frozenset()
        """The streams that were durable when the database was last read."""
        self.has_read_settings = False
        """Whether this process has ever read the deployment's retentions from the database."""
        self._prefix = key_prefix
        self._streams = dict(declared)
        self._keys = {name: stream_keys(key_prefix, name, each.shards) for name, each in declared.items()}
        self._watchers: list[Callable[[str], None]] = []
        self.direct = DirectKeys(key_prefix, self._keys)

    def __getitem__(self, name: str) -> Stream:
        return self._streams[name]

    def __contains__(self, name: object) -> bool:
        return name in self._streams

    def __iter__(self) -> Iterator[str]:
        return iter(self._streams)

    def __len__(self) -> int:
        return len(self._streams)

    def shards(self) -> dict[str, int]:
        """The number of shards of each stream that is known, declared or not."""
        return {name: len(keys) for name, keys in self._keys.items()}

    def keys_of(self, name: str) -> tuple[str, ...]:
        """The Redis keys of a stream. Empty if it is not known."""
        return self._keys.get(name, ())

    def is_durable(self, name: str) -> bool:
        """Whether this process or the database declares the stream durable."""
        return name in self.durable or (name in self.declared and bool(self.declared[name].durable))

    def key_of(self, event: Event) -> str | None:
        """The Redis key for an event. None if its stream is not known."""
        keys = self._keys.get(event.stream)
        if keys is None:
            return None
        return key_among(keys, event.partition) if len(keys) > 1 else keys[0]

    def corrected(self, event: Event, key: str) -> str:
        """The key that an event belongs to now, if it was recorded with ``key``. Keys with another prefix stay."""
        present = self.key_of(event)
        if present is None or present == key:
            return key
        has_our_prefix = key.partition(":{")[0] == self._prefix
        return present if has_our_prefix else key

    def watch(self, callback: Callable[[str], None]) -> None:
        """Call ``callback`` with the name of each declared stream whose shards change. It runs on any thread."""
        self._watchers.append(callback)

    def follow(self, shards: Mapping[str, int]) -> None:
        """Use these shard counts from now on. Not thread-safe."""
        changed = {name: count for name, count in shards.items() if count != len(self.keys_of(name))}
        if changed:
            self._keys = self._keys | {name: stream_keys(self._prefix, name, n) for name, n in changed.items()}
        self.direct.by_stream = self._keys
        for name in sorted(changed.keys() & self._streams.keys()):
            declared = self.declared[name]
            count = changed[name]
            self._streams[name] = msgspec.structs.replace(declared, shards=count)
            about = {"stream": name, "shards": count, "declared": declared.shards}
            if count == declared.shards:
                _log.info("the stream has the declared number of shards now", extra=about)
            else:
                _log.warning(
                    "this process uses the deployment's number of shards, not the one that it declares",
                    extra={
                        **about,
                        "fix": f"declare shards={count}, or run 'zzol-relay reshard {name} {declared.shards}'",
                    },
                )
            for callback in tuple(self._watchers):
                callback(name)


class DirectKeys:
    """Caches the shard keys for direct events, also in a process that cannot query the database.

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
                _direct_log.warning(
                    "direct events use the number of shards that Redis has noted",
                    extra={"stream": name, "shards": shards},
                )
                self.by_stream = {**self.by_stream, name: stream_keys(self._prefix, name, shards)}
        self.confirm(started)

    def check_soon(self) -> Future[None]:
        """``check`` on a new thread. Those of an event loop may all be waiting for the database."""
        return call_on_thread(self.check, name="zzol-relay-direct-keys")
