"""What a projection keeps in Redis for each shard, a snapshot and a lease, and the entries after the snapshot."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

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
    """Describes a snapshot. It has the states after the entry ``position``, and was ``saved`` at these milliseconds.

    ``basis`` says how far its writer had read when entries were last lost. Of two bases, the higher one is more
    complete. It must not get more fields: earlier releases compare its JSON with their own.
    """

    epoch: str = ""
    basis: tuple[int, ...] = ()
    position: str = "0-0"
    saved: int = 0


class SnapshotMetadata(msgspec.Struct, frozen=True):
    """The metadata of the snapshot with this ``header``, in the field "notes".

    Earlier releases and ``reshard`` omit it.

    It was saved when the stream had this many ``shards``, in an epoch that ``began`` at this id. ``States`` describes
    the rest.
    """

    header: Header
    shards: int = 0
    began: str = ""
    seen: SeenEvents | None = None
    count: int | None = None
    incomplete: bool = False


class Lease(NamedTuple):
    """Whether this process is the shard's ``owner``, Redis's time in milliseconds, and the snapshot's header."""

    owner: bool
    now: int
    header: Header


class Page(NamedTuple):
    """Some entries. ``last``: they reach the end of the shard, which is in this ``epoch``.

    ``trimmed`` counts the entries that were trimmed from the shard, which are all with an id below ``kept_from``.
    """

    entries: Sequence[Entry]
    last: bool
    epoch: str
    trimmed: int
    kept_from: str


class ProjectionStore:
    """A projection's Redis commands. They take a shard's key, and raise ``BrokerUnavailableError`` in an outage."""

    def __init__(self, settings: Settings, name: str, version: int) -> None:
        self._settings = settings
        self._suffix = f":projection:{name}:{version}"
        self._process = secrets.token_hex(8)
        self._one_per_shard = cluster_url(settings.redis_url) is not None
        self._clients: dict[str, AsyncClient] = {}

    async def lease(self, shard: str, seconds: float, *, used: bool) -> Lease:
        """Take or renew the lease if possible. ``used``: this process needs the shard itself."""
        arguments = (shard + self._suffix, self._process, int(used), round(seconds * 1000))
        ((owner, now, header),) = await self._client(shard).execute(("EVAL", _PROJECTION_LEASE, 1, *arguments))
        return Lease(bool(owner), now, _header(header))

    async def read(self, shard: str) -> tuple[SnapshotMetadata, dict[str, bytes]]:
        """The snapshot, or an empty one. Its states are JSON, by key."""
        (reply,) = await self._client(shard).execute(
            ("HGETALL", shard + self._suffix), wait=self._settings.redis_timeout
        )
        fields = {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}
        check_format(fields.get("format"), key=shard + self._suffix)
        states = {name.removeprefix("state:"): value for name, value in fields.items() if name.startswith("state:")}
        header = _header(fields.get("snapshot"))
        metadata = (
            msgspec.json.decode(fields["notes"], type=SnapshotMetadata)
            if "notes" in fields
            else SnapshotMetadata(header)
        )
        if metadata.header != header:
            # The metadata belongs to an earlier snapshot.
            metadata = SnapshotMetadata(header)
        return metadata, states

    async def read_some(self, shard: str, keys: Sequence[str]) -> list[bytes | None]:
        """The saved states with these keys."""
        (reply,) = await self._client(shard).execute(("HMGET", shard + self._suffix, *(f"state:{key}" for key in keys)))
        return list(reply)

    async def save(
        self, shard: str, header: Header, metadata: bytes, states: dict[str, bytes], *, replaces: Header, whole: bool
    ) -> bool:
        """Save a snapshot, if the one that it ``replaces`` is still there. Returns whether it was saved.

        Unless it is ``whole``, ``states`` has only what differs from that one, with b'' for a state that is gone.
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
        """The next entries after the id ``after``."""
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


def _header(raw: bytes | None) -> Header:
    return msgspec.json.decode(raw, type=Header) if raw else Header()
