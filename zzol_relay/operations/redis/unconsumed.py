"""Find the streams with ``groups=True`` whose entries wait for a first consumer. Nothing trims such a stream."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from redis.exceptions import RedisError

from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.deployment.sql.layouts import StreamLayout
from zzol_relay.base.effective_settings.rules import key_of
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream, stream_keys
from zzol_relay.base.redis.scripts import read_script

_UNCONSUMED = read_script(__package__, "unconsumed.lua")
_ABANDONED_AFTER_SECONDS = 600.0
"""A stream that no running process declares is reported until it has had no new entry for this long."""


class Unconsumed(NamedTuple):
    """The entries in a stream's shards that have no consumer group, and the age of the oldest one."""

    entries: int = 0
    seconds: float = 0.0


def read_unconsumed(
    servers: Servers, prefix: str, layouts: Mapping[str, StreamLayout], running: Sequence[Heartbeat]
) -> dict[str, Unconsumed]:
    """Return those streams by name. Ignore Redis errors, which other checks report."""
    keys = [key for name, each in layouts.items() if each.has_groups for key in stream_keys(prefix, name, each.shards)]
    found: dict[str, Unconsumed] = {}
    with suppress(RedisError):
        for key, reply in zip(keys, servers.ask([(key, ("EVAL", _UNCONSUMED, 1, key)) for key in keys]), strict=True):
            if not reply or isinstance(reply, Exception):
                continue
            entries, oldest_ms, newest_ms = reply
            stream = logical_stream(key)
            if _expects_consumer(stream, running, idle_seconds=newest_ms / 1000):
                others = found.get(stream, Unconsumed())
                found[stream] = Unconsumed(others.entries + entries, max(others.seconds, oldest_ms / 1000))
    return found


def _expects_consumer(stream: str, running: Sequence[Heartbeat], idle_seconds: float) -> bool:
    """The stored layout keeps ``groups`` for a while after the option is removed, and forever after the stream is."""
    option = key_of(stream, "groups")
    declared = [each.named[option] for each in running if option in each.named]
    return any(declared) if declared else idle_seconds < _ABANDONED_AFTER_SECONDS
