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
    """Maps names to the declared streams, updated with their current shard counts. Safe to read from any thread.

    It also tracks the keys of streams that only other processes declare, because the poller publishes their events too.
    """

    def __init__(self, key_prefix: str, declared: Mapping[str, Stream]) -> None:
        self.declared = declared
        self.durable: frozenset[str] = frozenset()
        """The streams that were durable when the database was last read."""
        self.has_read_settings = False
        """Whether this process has read the deployment's retention settings from the database at least once."""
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
        """Return the shard count of every known stream, whether or not this process declares it."""
        return {name: len(keys) for name, keys in self._keys.items()}

    def keys_of(self, name: str) -> tuple[str, ...]:
        """Return a stream's Redis keys, or an empty tuple if the stream is unknown."""
        return self._keys.get(name, ())

    def is_durable(self, name: str) -> bool:
        """Return whether the stream is durable according to either this process or the database."""
        return name in self.durable or (name in self.declared and bool(self.declared[name].durable))

    def key_of(self, event: Event) -> str | None:
        """Return the shard key for an event, or None if its stream is unknown."""
        keys = self._keys.get(event.stream)
        if keys is None:
            return None
        return key_among(keys, event.partition) if len(keys) > 1 else keys[0]

    def current_key(self, event: Event, key: str) -> str:
        """Return the current shard key for an event recorded with ``key``. A key with a different prefix is kept."""
        present = self.key_of(event)
        if present is None or present == key:
            return key
        has_our_prefix = key.partition(":{")[0] == self._prefix
        return present if has_our_prefix else key

    def watch(self, callback: Callable[[str], None]) -> None:
        """Call ``callback(name)`` whenever a declared stream's shard count changes. It may run on any thread."""
        self._watchers.append(callback)

    def update_shard_counts(self, shards: Mapping[str, int]) -> None:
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
    """Caches the shard keys for direct events, so that publishing works without database access.

    ``by_stream`` maps each stream to its keys. When they change, the mapping is replaced rather than mutated.

    The keys go stale if the database hasn't been read for a while, because the relay isn't started, the database is
    down or the process was frozen. The publisher then calls ``refresh`` to read them from Redis. Recorded events never
    use this fallback, because Redis may have been restored to an older state.
    """

    def __init__(self, key_prefix: str, by_stream: Mapping[str, tuple[str, ...]]) -> None:
        self.by_stream = by_stream
        self._prefix = key_prefix
        self._guess: Callable[[], Mapping[str, int]] = dict
        self._fresh_for = math.inf
        self._fresh_until = math.inf

    def enable_expiry(self, after: float, guess: Callable[[], Mapping[str, int]]) -> None:
        """Enable expiry: the keys are stale now, and each read keeps them fresh for ``after`` seconds.

        ``guess`` is the function that reads the shard counts from Redis.
        """
        self._guess = guess
        self._fresh_for = after
        self._fresh_until = -math.inf

    def confirm(self, read_at: float) -> None:
        """Record that the keys were up to date at ``read_at``, a ``time.monotonic()`` value."""
        self._fresh_until = read_at + self._fresh_for

    def is_stale(self) -> bool:
        return time.monotonic() > self._fresh_until

    def refresh(self) -> None:
        """Adopt the shard counts cached in Redis. Raises ``RedisError`` if Redis doesn't respond."""
        started = time.monotonic()
        for name, shards in self._guess().items():
            if shards != len(self.by_stream[name]):
                _direct_log.warning(
                    "Redis has cached a different number of shards for this stream; direct events now use that number",
                    extra={"stream": name, "shards": shards},
                )
                self.by_stream = {**self.by_stream, name: stream_keys(self._prefix, name, shards)}
        self.confirm(started)

    def refresh_in_thread(self) -> Future[None]:
        """Run ``refresh`` on a new thread, since the event loop's executor threads may all be stuck on the database."""
        return call_on_thread(self.refresh, name="zzol-relay-direct-keys")
