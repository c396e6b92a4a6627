"""Finds misconfigurations that make *partners* (databases that publish to the same Redis) lose or duplicate events."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.identity import read_identity
from zzol_relay.base.deployment.redis.deployments import Deployment
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.recovery.failover.redis.counters import ask
from zzol_relay.recovery.partners import running_partners, shards_by_deployment


class Conflict(NamedTuple):
    problem: str
    advice: str


class _CommitWatermark(msgspec.Struct):
    """The part of a consumer's commit watermark that identifies its inbox. See ``consumers/data_loss/bookmark.py``."""

    deployment: str = ""


def find_conflicts(
    database: Database, servers: Servers, settings: Settings, processes: Sequence[Instance]
) -> list[Conflict]:
    """Find conflicts between our running ``processes`` and the partners. Database and Redis errors propagate."""
    own_id, _ = read_identity(database, create=False)
    partners = running_partners(servers, settings, own_id)
    if not partners:
        return []
    declared = [each.heartbeat.declared for each in processes if not each.is_silent(settings.heartbeat_interval)]
    consumers = {name: consumer.stream for each in declared for name, consumer in each.consumers.items()}
    used = {name for each in declared for name in each.streams} | set(consumers.values())
    shards = {name: count for name, count in LayoutStore(database).shards().items() if name in used}
    return [
        *_shard_count_conflicts(servers, settings, partners, shards),
        *_duplicate_consumers(servers, settings, partners, shards, consumers),
    ]


def _shard_count_conflicts(
    servers: Servers, settings: Settings, partners: Sequence[Deployment], shards: Mapping[str, int]
) -> Iterator[Conflict]:
    latest = shards_by_deployment(servers, settings)
    for partner in partners:
        for stream in sorted(partner.streams & shards.keys()):
            theirs = latest.get(partner.id, {}).get(stream, shards[stream])
            if theirs != shards[stream]:
                yield Conflict(
                    f"The shard count of stream {stream} is {shards[stream]} in this database, but {theirs} in"
                    f" {partner.database}.",
                    "Readers look for the other database's events in the wrong shards, and miss them. Switch to a new"
                    " stream that has the same shard count in all databases.",
                )


def _duplicate_consumers(
    servers: Servers,
    settings: Settings,
    partners: Sequence[Deployment],
    shards: Mapping[str, int],
    consumers: Mapping[str, str],
) -> Iterator[Conflict]:
    for name, stream in sorted(consumers.items()):
        sharing = {each.id: each.database for each in partners if stream in each.streams}
        if not sharing:
            continue
        keys = stream_keys(settings.key_prefix, stream, shards.get(stream, 0))
        readers = set(_last_readers(servers, keys, name))
        for other in sorted(readers & sharing.keys()):
            yield Conflict(
                f"Consumer {name} of stream {stream} runs against both this database and {sharing[other]}.",
                "Each event is applied to whichever database's consumer is reading its shard at the time, and may be"
                " applied to both. Run the consumer against only one database, or give it a different name in each.",
            )


def _last_readers(servers: Servers, stream_keys: Sequence[str], consumer: str) -> Iterator[str]:
    """Yield the ID of the deployment that last ran ``consumer`` on each shard, or '' if it is unknown."""
    for _, indexes in servers.split(stream_keys):
        commands = [("GET", f"{stream_keys[index]}:group:{consumer}:proof") for index in indexes]
        if commands:
            yield from map(_deployment_of, ask(servers, stream_keys[indexes[0]], commands))


def _deployment_of(watermark: str | None) -> str:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(watermark or "{}", type=_CommitWatermark).deployment
    return ""
