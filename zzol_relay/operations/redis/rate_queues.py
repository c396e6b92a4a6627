"""Count the calls that wait for the ``rate`` of a task or webhook. A group's lag would include ignored events."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from redis.exceptions import RedisError

from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.matched_texts import ALL_TYPES
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.consumers.calls.rate import per_second
from zzol_relay.operations.compared_settings import rate_of
from zzol_relay.operations.formatting import format_duration, format_quantity

_WAITING_ENTRIES = read_script(__package__, "waiting_entries.lua")
_SCAN_SECONDS = 0.25
"""The time for counting all backlogs. Entries that are left over count as having the same mix of types."""


class RateQueue(NamedTuple):
    """The ``calls`` that a consumer has yet to make at its ``rate``, including retries and replays."""

    rate: str
    calls: int

    def __str__(self) -> str:
        left = format_duration(self.calls / per_second("a heartbeat", self.rate))
        return f"{format_quantity(self.calls, 'call')} waiting at {self.rate}, about {left} left"


def read_rate_queues(
    servers: Servers, prefix: str, running: Sequence[Heartbeat], count_replays: Callable[[str], int]
) -> dict[str, RateQueue]:
    """Return the queues that aren't empty, by consumer. Ignore Redis errors, which other checks report."""
    limited = {name: each for each in running for name in each.declared.consumers if rate_of(each, name)}
    queues = {}
    with suppress(RedisError):
        for name, heartbeat in limited.items():
            stream = heartbeat.declared.consumers[name].stream
            shards = heartbeat.layouts.get(stream) or heartbeat.declared.streams.get(stream, 1)
            types = heartbeat.settings.get(f"consumers.{name}.types", ALL_TYPES)
            listed = "" if types == ALL_TYPES else f", {types}, "
            seconds = _SCAN_SECONDS / len(limited) / shards
            live = sum(_count(servers, key, name, listed, seconds) for key in stream_keys(prefix, stream, shards))
            if calls := live + count_replays(name):
                queues[name] = RateQueue(rate_of(heartbeat, name), calls)
    return queues


def _count(servers: Servers, key: str, group: str, types: str, seconds: float) -> int:
    deadline = time.monotonic() + seconds
    last = "0-0"
    counted = 0
    wanted = 0
    while True:
        page: Any = servers.of(key).eval(_WAITING_ENTRIES, 1, key, group, last, types)
        last = page[0]
        counted_now, wanted_now, total = map(int, page[1:])
        counted += counted_now
        wanted += wanted_now
        if not last:
            return wanted
        if time.monotonic() > deadline:
            return round(max(total, counted) * wanted / max(counted, 1))
