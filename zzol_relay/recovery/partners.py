"""Find *partners*: other databases that deliberately publish to this Redis, each with its own ``source`` setting."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.deployment.redis.deployments import Deployment, read_deployments
from zzol_relay.base.events.entry_ids import id_before
from zzol_relay.base.events.event import ORIGIN
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.redis.counters import OriginCounters, ask

RUNNING_TIMEOUT_SECONDS = 30
"""A deployment counts as running if it updated its registration in Redis within this time."""
_ENTRIES_PER_SCAN = 200
# Use a script because a plain XREVRANGE would return the entries, which may contain binary data.
# ARGV has the ID to scan back from, the page size, and then the fields to look for, each as "name=value".
# The reply is whether an entry has one of them, and the ID that a full page ends with, or ''.
_SCAN_FOR_FIELDS = """
local wanted = {}
for i = 3, #ARGV do wanted[ARGV[i]] = true end
local entries = redis.call('XREVRANGE', KEYS[1], ARGV[1], '-', 'COUNT', ARGV[2])
for _, entry in ipairs(entries) do
  local fields = entry[2]
  for i = 1, #fields, 2 do
    local name = fields[i]
    if (name == 'source' or name == 'zzolorigin') and wanted[name .. '=' .. fields[i + 1]] then return {1, ''} end
  end
end
return {0, #entries == tonumber(ARGV[2]) and entries[#entries][1] or ''}
"""


def running_partners(servers: Servers, settings: Settings, own_id: str) -> list[Deployment]:
    """List the running partners. ``own_id`` is this deployment's ID. May raise ``BrokerUnavailableError``."""
    now, listed = read_deployments(servers, settings.key_prefix)
    running = [each for each in listed if now - each.at < RUNNING_TIMEOUT_SECONDS]
    return [each for each in running if each.id != own_id and each.source != settings.source]


def recent_deployments(servers: Servers, settings: Settings, own_id: str, own_database: str) -> list[Deployment]:
    """List the other deployments that Redis still lists, even if they have stopped or share our ``source``.

    A different ID at our own location is our deployment before its tables were recreated, unless it is a running
    partner, as when each uses its own localhost server.
    """
    running = {each.id for each in running_partners(servers, settings, own_id)}
    _, listed = read_deployments(servers, settings.key_prefix)
    return [each for each in listed if each.id in running or (each.id != own_id and each.database != own_database)]


def shards_by_deployment(servers: Servers, settings: Settings) -> dict[str, Mapping[str, int]]:
    """Return the shard counts that each deployment last reported, keyed by deployment ID and then by stream."""
    _, counters = OriginCounters(servers, settings.key_prefix).read()
    oldest_first = sorted(counters, key=lambda counter: counter.at)
    return {counter.identity.deployment: counter.shards for counter in oldest_first}


def has_entries(servers: Servers, settings: Settings, other: Deployment, stream_keys: Iterable[str]) -> bool:
    """Return whether these shards hold any entry that the other deployment published."""
    _, counters = OriginCounters(servers, settings.key_prefix).read()
    fields = [f"{ORIGIN}={each.identity.origin}" for each in counters if each.identity.deployment == other.id]
    if other.source != settings.source:
        # Direct events have no origin.
        fields.append(f"source={other.source}")
    return any(_has_any_field(servers, key, fields) for key in stream_keys)


def _has_any_field(servers: Servers, key: str, fields: Sequence[str]) -> bool:
    start = "+"
    while True:
        ((found, last),) = ask(servers, key, [("EVAL", _SCAN_FOR_FIELDS, 1, key, start, _ENTRIES_PER_SCAN, *fields)])
        if found or not last:
            return bool(found)
        start = id_before(last)
