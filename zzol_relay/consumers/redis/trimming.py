"""Trim entries that all of a shard's consumer groups have handled, from a process that runs none of those groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from redis.exceptions import RedisError

from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script

_TRIM = read_script(__package__, "trim.lua")


def trim_command(key: str, retention: float, bookmarks: Mapping[str, str]) -> tuple[Any, ...]:
    """Build the command that runs ``trim.lua``. See that script for the reply format."""
    pairs = [word for pair in bookmarks.items() for word in pair]
    return ("EVAL", _TRIM, "2", key, ShardKeys(key).shard, str(round(retention * 1000)), *pairs)


def trim_consumed(
    servers: Servers, key: str, retention: float, known_groups: Collection[str], bookmarks: Mapping[str, str]
) -> None:
    """Delete entries older than ``retention`` that every group has handled, unless Redis has lost a known group.

    A shard without a group keeps its entries for the first group to be created.

    This is the synchronous counterpart of ``Group.trim``. It ignores Redis errors, because the circuit breaker reports
    outages.
    """
    with suppress(RedisError):
        groups: Any = servers.of(key).xinfo_groups(key)
        has_lost_a_group = not {group["name"] for group in groups}.issuperset(known_groups)
        has_more = bool(groups) and not has_lost_a_group
        while has_more:
            (reply,) = servers.ask([(key, trim_command(key, retention, bookmarks))])
            has_more = not isinstance(reply, Exception) and reply[0] > 0
