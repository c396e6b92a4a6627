"""Estimates how many Redis connections a deployment needs, based on its processes' heartbeats.

A heartbeat's ``layouts`` maps each stream to the shard count in use. A hub is a WebSocket gateway.
"""

from __future__ import annotations

from collections.abc import Sequence

from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.redis.client_limit import PER_CONSUMED_SHARD, PER_PROCESS


def connection_advice(running: Sequence[Instance]) -> str:
    """Return advice for when Redis is at or near its ``maxclients`` limit."""
    advice = "Raise maxclients in Redis, or use fewer shards or processes."
    if not running:
        return advice
    of_consumers = PER_CONSUMED_SHARD * sum(map(_consumed_shards, running))
    total = PER_PROCESS * len(running) + of_consumers
    return (
        f"{advice} The running processes need up to about {total:,} connections, including {of_consumers:,} for"
        " consumers. Add one per shard for each hub, and leave room for other Redis clients and for a rolling deploy."
        " See docs/reference/limits.md."
    )


def _consumed_shards(instance: Instance) -> int:
    heartbeat = instance.heartbeat
    shards = {**heartbeat.declared.streams, **heartbeat.layouts}
    return sum(shards.get(consumer.stream, 1) for consumer in heartbeat.declared.consumers.values())
