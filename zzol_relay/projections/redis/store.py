"""Store each projection shard's snapshot and lease in Redis, and read the entries that follow the snapshot."""

from __future__ import annotations

import itertools
import os
import secrets
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.cluster import cluster_url
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.formats import check_format
from zzol_relay.base.redis.info import stream_info
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.recovery.losses.shard_state import id_after
from zzol_relay.subscriptions.seen_events import SeenEvents

_ENTRIES_PER_PAGE = 200
_PROJECTION_LEASE = read_script(__package__, "lease.lua")
_PROJECTION_SAVE = read_script(__package__, "save.lua")


class Header(msgspec.Struct, frozen=True):
    """Identifies a snapshot.

    ``position`` is the ID of the last entry applied, and ``saved`` is the save time in Unix milliseconds. ``basis``
    records how far the writer had read at the last data loss. A higher basis means a more complete snapshot.

    Don't add fields: earlier releases re-encode the header and compare the result with the stored JSON when saving.
    """

    epoch: str = ""
    basis: tuple[int, ...] = ()
    position: str = "0-0"
    saved: int = 0


class SnapshotMetadata(msgspec.Struct, frozen=True):
    """Extra information about the snapshot identified by ``header``, stored in the hash field "notes".

    Earlier releases and ``reshard`` don't write this field.

    ``shards`` is the stream's shard count when the snapshot was saved, and ``began`` is the entry ID at which its epoch
    began. See ``States`` for the other fields.
    """

    header: Header
    shards: int = 0
    began: str = ""
    seen: SeenEvents | None = None
    count: int | None = None
    incomplete: bool = False
    rewound_at: int = 0


class Lease(NamedTuple):
    """A lease reply: whether this process is the ``owner``, Redis's time in milliseconds, and the snapshot header."""

    owner: bool
    now: int
    header: Header


class Page(NamedTuple):
    """A page of entries, along with the shard's current ``epoch``.

    ``last`` is true if the page reaches the end of the shard. Every entry with an ID below ``kept_from`` has been
    trimmed, and ``trimmed`` is the number of those entries.
    """

    entries: Sequence[Entry]
    last: bool
    epoch: str
    trimmed: int
    kept_from: str


class ProjectionStore:
    """Runs a projection's Redis commands. Methods take a shard key, and raise ``BrokerUnavailableError`` in outages."""

    def __init__(self, settings: Settings, name: str, version: int) -> None:
        self._settings = settings
        self._suffix = f":projection:{name}:{version}"
        self._token = secrets.token_hex(8)
        self._one_per_shard = cluster_url(settings.redis_url) is not None
        self._clients: dict[str, AsyncClient] = {}

    async def lease(self, shard: str, seconds: float, *, used: bool) -> Lease:
        """Take or renew the lease if possible. A process that uses the shard itself (``used``) has priority."""
        # Include the process ID, because forked processes share the token.
        holder = f"{self._token}-{os.getpid()}"
        arguments = (shard + self._suffix, holder, int(used), round(seconds * 1000))
        ((owner, now, header),) = await self._client(shard).execute(("EVAL", _PROJECTION_LEASE, 1, *arguments))
        return Lease(bool(owner), now, _header(header))

    async def read(self, shard: str) -> tuple[SnapshotMetadata, dict[str, bytes]]:
        """Return the snapshot's metadata and JSON-encoded states by key. Both are empty if there is no snapshot."""
        (reply,) = await self._client(shard).execute(
            ("HGETALL", shard + self._suffix), wait=self._settings.redis_timeout
        )
        fields = {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}
        check_format(fields.get("format"), key=shard + self._suffix)
        states = {name.removeprefix("state:"): value for name, value in fields.items() if name.startswith("state:")}
        return metadata_of(fields.get("snapshot"), fields.get("notes")), states

    async def header(self, shard: str) -> Header:
        ((header, mark),) = await self._client(shard).execute(("HMGET", shard + self._suffix, "snapshot", "format"))
        check_format(mark, key=shard + self._suffix)
        return _header(header)

    async def missing(self, shard: str, entry_ids: Sequence[str]) -> list[str]:
        """Return the IDs of those entries that the shard doesn't have."""
        missing: list[str] = []
        for some in batched(entry_ids, _ENTRIES_PER_PAGE):
            lookups = (("XRANGE", shard, each, each) for each in some)
            replies = await self._client(shard).execute(*lookups, wait=self._settings.redis_timeout)
            missing += (each for each, found in zip(some, replies, strict=True) if not found)
        return missing

    async def epoch_and_birth(self, shard: str) -> tuple[str, str]:
        ((epoch, birth),) = await self._client(shard).execute(("HMGET", ShardKeys(shard).shard, "epoch", "birth"))
        return (epoch or b"").decode(), (birth or b"").decode()

    async def read_some(self, shard: str, keys: Sequence[str]) -> list[bytes | None]:
        """Return the saved state for each key, or None for a key that has no state."""
        (reply,) = await self._client(shard).execute(("HMGET", shard + self._suffix, *(f"state:{key}" for key in keys)))
        return list(reply)

    async def save(
        self, shard: str, header: Header, metadata: bytes, states: dict[str, bytes], *, replaces: Header, whole: bool
    ) -> bool:
        """Save a snapshot if the stored header is still ``replaces`` and the epoch is current. Return True if saved.

        If ``whole`` is false, ``states`` contains only the changes since that snapshot, with b'' for a deleted state.
        """
        keys = (shard + self._suffix, ShardKeys(shard).shard)
        old = msgspec.json.encode(replaces) if replaces.epoch else b""
        arguments = (
            header.epoch,
            old,
            msgspec.json.encode(header),
            int(whole),
            metadata,
            *itertools.chain(*states.items()),
        )
        (saved,) = await self._client(shard).execute(
            ("EVAL", _PROJECTION_SAVE, 2, *keys, *arguments), wait=self._settings.redis_timeout
        )
        return bool(saved)

    async def entries(self, shard: str, after: str) -> Page:
        """Return the page of entries that follows the entry ID ``after``."""
        found, info, (epoch, *_) = await self._client(shard).execute(
            ("XRANGE", shard, f"({after}", "+", "COUNT", _ENTRIES_PER_PAGE),
            ("XINFO", "STREAM", shard),
            epoch_command(shard, ""),
            wait=self._settings.redis_timeout,
        )
        last, added, length, first = stream_info(info)
        entries = [Entry(id_.decode(), raw or ()) for id_, raw in found]
        return Page(
            entries=entries,
            last=len(found) < _ENTRIES_PER_PAGE,
            epoch=epoch.decode(),
            trimmed=(added or length) - length,
            kept_from=first or id_after(last),
        )

    def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            client.close()

    def _client(self, shard: str) -> AsyncClient:
        name = shard if self._one_per_shard else ""
        if name not in self._clients:
            self._clients[name] = AsyncClient(self._settings.redis_url, timeout=self._settings.redis_timeout, key=shard)
        return self._clients[name]


def metadata_of(snapshot: bytes | str | None, notes: bytes | str | None) -> SnapshotMetadata:
    """Decode these two fields of a snapshot's hash. Notes that belong to an earlier snapshot are ignored."""
    header = _header(snapshot)
    if notes and (metadata := msgspec.json.decode(notes, type=SnapshotMetadata)).header == header:
        return metadata
    return SnapshotMetadata(header)


def _header(raw: bytes | str | None) -> Header:
    return msgspec.json.decode(raw, type=Header) if raw else Header()
