"""Scan the streams throughout a run, before data losses and trimming destroy the evidence."""

from __future__ import annotations

import bisect
import collections
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import redis

from loadtest.chaos.evidence import entries_in
from loadtest.chaos.facts import Entry
from loadtest.chaos.shared import ALL_KEYS
from zzol_relay import RelayError
from zzol_relay.base.batches import batched
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers

__all__ = ["RedisScanner"]

_SCAN_INTERVAL_SECONDS = 1.5
_SWITCH_INTERVAL_SECONDS = 0.0002
"""The proxies to both servers run in this process. With Python's default, a scan would delay each packet by 5 ms."""
_GROUPS = """
if redis.call('EXISTS', KEYS[1]) == 0 then return {} end
local groups = {}
for _, fields in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
    local group = {}
    for place = 1, #fields, 2 do group[fields[place]] = fields[place + 1] end
    local pending = {}
    for place, entry in ipairs(redis.call('XPENDING', KEYS[1], group['name'], '-', '+', group['pending'])) do
        pending[place] = entry[1]
    end
    table.insert(groups, {group['name'], group['last-delivered-id'], pending})
end
return groups
"""
"""Reads each consumer group's position and pending entries atomically, so that no data loss can come in between."""
_NEWEST = """
local lines = {}
for _, entry in ipairs(redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 2000)) do
    local fields = {}
    for place = 1, #entry[2], 2 do fields[entry[2][place]] = entry[2][place + 1] end
    table.insert(lines, entry[1] .. ' ' .. fields['id'] .. ' ' .. (fields['sequence'] and 'recorded' or 'direct'))
end
return table.concat(lines, '\\n')
"""
"""Reads a shard's newest entries as one string, because parsing nested replies would take most of the scan's time."""


class _Group(NamedTuple):
    last_delivered: str
    pending: frozenset[str]

    def has_acknowledged(self, entry_id: str) -> bool:
        return entry_order(entry_id) <= entry_order(self.last_delivered) and entry_id not in self.pending


class RedisScanner:
    """Collects snapshots of Redis during the run.

    ``redis_url`` returns the current Redis URL, and ``all_urls`` returns every URL that processes may write to.

    - ``shards``: snapshots, each holding one shard's entries at one moment.
    - ``sightings``: the times at which each (entry ID, event ID) was seen.
    - ``acknowledged``: the IDs of the direct events that each consumer group has acknowledged.
    - ``redis_of``: the URL of the Redis where each (entry ID, event ID) was seen.

    ``shards`` and ``sightings`` cover only the Redis that was current at the time of each scan.
    """

    def __init__(self, redis_url: Callable[[], str], all_urls: Callable[[], Sequence[str]]) -> None:
        self.shards: list[list[Entry]] = []
        self.sightings: dict[tuple[str, str], list[float]] = {}
        self.acknowledged: dict[str, set[str]] = collections.defaultdict(set)
        self.redis_of: dict[tuple[str, str], str] = {}
        self._redis_url = redis_url
        self._all_urls = all_urls
        self._newest: dict[str, list[Entry]] = {}
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Scan periodically while the block runs."""
        stop = threading.Event()

        def watch() -> None:
            seconds = 0.0
            # Rest for as long as the scan took. Otherwise, a backlog slows the consumers that should clear it.
            while not stop.wait(max(_SCAN_INTERVAL_SECONDS, seconds)):
                began = time.monotonic()
                self.scan()
                seconds = time.monotonic() - began

        switch_interval = sys.getswitchinterval()
        sys.setswitchinterval(_SWITCH_INTERVAL_SECONDS)
        thread = threading.Thread(target=watch, name="watch-streams", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            sys.setswitchinterval(switch_interval)

    def scan(self) -> None:
        """Read all shards once, skipping any Redis that doesn't respond. Thread-safe."""
        with self._lock:
            current = self._redis_url()
            for url in self._all_urls():
                with (
                    contextlib.suppress(redis.RedisError, RelayError, OSError),
                    contextlib.closing(Servers(url, timeout=1.0)) as servers,
                ):
                    for key in ALL_KEYS:
                        self._scan_redis(servers.of(key), key, url, is_current=url == current)

    def scan_newest(self) -> None:
        """Record the newest entries in the current Redis, in one round trip. Call this just before a data loss.

        A full scan takes seconds on a busy machine. Events published in that time would go unseen, and the loss would
        excuse them all.
        """
        url = self._redis_url()
        # Give each shard a distinct timestamp, because the verdict identifies scans by their times.
        began = time.time()
        times = {key: began + position * 1e-6 for position, key in enumerate(ALL_KEYS)}
        commands = [(key, ("EVAL", script, 1, key)) for key in ALL_KEYS for script in (_GROUPS, _NEWEST, _GROUPS)]
        try:
            with contextlib.closing(Servers(url, timeout=1.0)) as servers:
                replies = servers.ask(commands)
        except (redis.RedisError, RelayError, OSError):
            return

        for key, of_shard in zip(ALL_KEYS, batched(replies, 3), strict=True):
            if any(isinstance(reply, Exception) for reply in of_shard):
                continue
            before, newest, after = of_shard
            direct = []
            for entry_id, event_id, kind in map(str.split, newest.splitlines()):
                self._record_sighting(entry_id, event_id, times[key])
                self.redis_of[entry_id, event_id] = url
                if kind == "direct":
                    direct.append((entry_id, event_id))
            self._record_acknowledged(direct, _groups(before), _groups(after))

    def _scan_redis(self, client: redis.Redis, key: str, url: str, *, is_current: bool) -> None:
        now = time.time()
        # Read the groups both before and after: if Redis loses data meanwhile, only one reply matches these entries.
        before = _groups(client.eval(_GROUPS, 1, key))
        entries = list(entries_in(client, key))
        after = _groups(client.eval(_GROUPS, 1, key))

        if is_current:
            self._record_view(key, entries)
            for entry in entries:
                self._record_sighting(entry.id, entry.event_id, now)
        for entry in entries:
            self.redis_of[entry.id, entry.event_id] = url
        direct = [(entry.id, entry.event_id) for entry in entries if entry.sequence is None]
        self._record_acknowledged(direct, before, after)

    def _record_sighting(self, entry_id: str, event_id: str, at: float) -> None:
        # Insert in order, because scan_newest() can overtake a full scan.
        bisect.insort(self.sightings.setdefault((entry_id, event_id), []), at)

    def _record_acknowledged(
        self, direct: Sequence[tuple[str, str]], before: Mapping[str, _Group], after: Mapping[str, _Group]
    ) -> None:
        """Record which (entry ID, event ID) pairs in ``direct`` were acknowledged in both readings of each group."""
        for name in before.keys() & after.keys():
            done = self.acknowledged[name]
            for entry_id, event_id in direct:
                if event_id in done:
                    continue
                if before[name].has_acknowledged(entry_id) and after[name].has_acknowledged(entry_id):
                    done.add(event_id)

    def _record_view(self, key: str, entries: Sequence[Entry]) -> None:
        newest = self._newest.get(key)
        has_only_grown = newest is not None and entries[: len(newest)] == newest
        if newest is None or not has_only_grown:
            newest = self._newest[key] = []
            self.shards.append(newest)
        newest[:] = entries


def _groups(found: Any) -> dict[str, _Group]:
    return {name: _Group(last_delivered, frozenset(pending)) for name, last_delivered, pending in found}
