"""Share channel membership between hubs.

Presence costs one Redis write per join or leave, and nothing per message. A *roster* is the encoded list of a channel's
members across all hubs.
"""

from __future__ import annotations

import asyncio
import bisect
import functools
import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from zzol_relay.base.background.tasks import TaskSet, wait_for_event
from zzol_relay.base.background.user_code import CALLBACK_ERRORS
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubRefused, Observer
from zzol_relay.hub.clients.client import Client, Member
from zzol_relay.hub.presence.roster import Roster, info_as_reply
from zzol_relay.hub.redis.announcements import Directive, Disconnect, PresenceChange
from zzol_relay.hub.redis.member_table import MemberKey
from zzol_relay.hub.redis.registry import HubRegistry, HubReport
from zzol_relay.hub.rooms.room import Room
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rooms.shared_read import SharedRead
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")

PresenceListener = Callable[[str, bool, ClientInfo], object]
"""Called with the channel, True for a join or False for a leave, and the client's info."""
_Written = Mapping[tuple[str, str], bytes | None]

_HEARTBEAT_SECONDS = 1.0
_BATCH_DELAY_SECONDS = 0.1
"""Pause after each write so that changes are batched, because a write wakes every hub that follows the shard."""
_ROSTER_TTL_SECONDS = 30.0
"""How long a roster stays cached after its last query. While cached, it is updated on every local change."""
_LOCAL_CHANGE_TTL_SECONDS = 10.0
"""How long to keep a ``_LocalChange``: long enough for the hub to receive its own announcement of the change."""
_MAX_QUEUED_BYTES = 256 * 1024
"""Pause reading announcements from Redis when a room has more than this many bytes queued per member."""


class _CachedRoster:
    """A recently queried channel's roster. ``remote_versions`` holds other hubs' write versions at the last read."""

    def __init__(self, roster: Roster, refresh: SharedRead[None]) -> None:
        self.roster = roster
        self.refresh = refresh
        self.remote_versions: _Written = {}
        self.at = 0.0


class _LocalChange(NamedTuple):
    """The times of a local client's last join, and of its last membership change of any kind, in one channel."""

    joined_at: float
    changed_at: float


class Presence:
    """Stores this hub's members in Redis, and dispatches announcements from hubs and operators.

    ``public`` is True if at least one stream announces joins and leaves. Members are stored either way, so that
    operators can always list them.
    """

    def __init__(
        self,
        registry: HubRegistry,
        clients: Mapping[str, Client],
        rooms: Rooms,
        report: Callable[[], HubReport],
        observe: Observer,
    ) -> None:
        self.public = registry.announces
        self.listeners: list[PresenceListener] = []
        self._registry = registry
        self._clients = clients
        self._rooms = rooms
        self._report = report
        self._observe = observe
        self._reported_at = 0.0
        self._wake = asyncio.Event()
        self._rosters: dict[str, _CachedRoster] = {}
        self._local_changes: dict[MemberKey, _LocalChange] = {}
        """Ordered by the time of the last change."""
        self._reads = TaskSet()
        self._version_reads: dict[tuple[str, ...], SharedRead[_Written]] = {}

    async def stop(self) -> None:
        await self._reads.end()
        await self._registry.stop()
        self._rosters.clear()
        self._reported_at = 0.0
        self._wake = asyncio.Event()  # The hub may restart on another event loop.

    def changed(self, member: Member) -> None:
        member_key = member.client.id, member.channel
        info = self._info_at(member_key)
        cached = self._rosters.get(member.channel)
        if cached:
            cached.roster.put(member.client.id, info)
        if member.rules.joins != "off":
            self._local_changes.pop(member_key, None)
            self._local_changes[member_key] = _LocalChange(member.joined_at, time.monotonic())
        self._registry.put(member_key, info)
        self._wake.set()

    async def of(self, channel: str) -> Roster:
        """Return the channel's roster. May raise ``BrokerError``."""
        cached = self._rosters.pop(channel, None)
        if cached is None:
            cached = _CachedRoster(Roster(), SharedRead(functools.partial(self._refresh, channel), self._reads))
            # Take local members from memory, because their latest joins and leaves may not be in Redis yet.
            for member in self._rooms.members(channel):
                cached.roster.put(member.client.id, _info(member))
        self._rosters[channel] = cached
        cached.at = time.monotonic()
        await cached.refresh()
        return cached.roster

    async def _refresh(self, channel: str) -> None:
        """Reload the roster's remote members if the other hubs' write versions have changed since the last read."""
        tables = self._registry.tables_of(channel)
        if tables not in self._version_reads:
            self._version_reads[tables] = SharedRead(
                functools.partial(self._registry.remote_versions, tables), self._reads
            )
        cached = self._rosters.get(channel)
        remote_versions = await self._version_reads[tables]()
        if cached is not None and remote_versions != cached.remote_versions:
            remote = await self._registry.members(tables, channel) if remote_versions else []
            cached.roster.replace_remote(remote)
            cached.remote_versions = remote_versions

    def _forget_rosters(self) -> None:
        old = time.monotonic() - _ROSTER_TTL_SECONDS
        for channel in list(itertools.takewhile(lambda channel: self._rosters[channel].at < old, self._rosters)):
            del self._rosters[channel]
        if not self._rosters:
            self._version_reads.clear()

    def _forget_local_changes(self) -> None:
        old = time.monotonic() - _LOCAL_CHANGE_TTL_SECONDS
        for member_key in list(
            itertools.takewhile(
                lambda member_key: self._local_changes[member_key].changed_at < old, self._local_changes
            )
        ):
            del self._local_changes[member_key]

    async def wait_and_write(self) -> None:
        """Wait until a member changes or a heartbeat is due, then write to Redis."""
        await wait_for_event(self._wake, self._reported_at + _HEARTBEAT_SECONDS - time.monotonic())
        self._wake.clear()
        self._forget_rosters()
        self._forget_local_changes()
        await self.write()
        await asyncio.sleep(_BATCH_DELAY_SECONDS)

    async def write(self) -> None:
        """Write pending changes, and a heartbeat if one is due. After a ``BrokerError``, the next call retries."""
        await self._registry.write(self._rooms.shard_counts, self._report_if_due)

    async def follow(self, on_directives: Callable[[Sequence[Disconnect | Directive]], None]) -> None:
        """Wait briefly for announcements, and dispatch any that arrive."""
        news = await self._registry.news(everywhere=bool(self.listeners))
        on_directives([each for each in news if not isinstance(each, PresenceChange)])
        changes = [each for each in news if self.public and isinstance(each, PresenceChange)]
        by_room: dict[Room, list[PresenceChange]] = {}
        for change in changes:
            room = self._rooms.get(change.channel)
            if room:
                by_room.setdefault(room, []).append(change)
        for room, of_room in by_room.items():
            _notify_members(room, of_room, [self._visible_since(change) for change in of_room])
        for change in changes:
            self._notify_listeners(change)
        for room in by_room:
            if room.queued_bytes > _MAX_QUEUED_BYTES:
                await self._rooms.scheduler.take(room.channel)

    def _visible_since(self, change: PresenceChange) -> float:
        """Return the time at which the change became visible in ``of``. Local changes are visible immediately."""
        local = self._local_changes.get((change.info.client, change.channel))
        if local is None:
            return change.at
        return local.joined_at if change.joined else local.changed_at

    def _notify_listeners(self, change: PresenceChange) -> None:
        for listener in self.listeners:
            try:
                listener(change.channel, change.joined, change.info)
            except CALLBACK_ERRORS:
                _log.exception("a presence listener failed")
                self._observe(HubRefused("internal"))

    def _info_at(self, member_key: MemberKey) -> ClientInfo | None:
        client_id, channel = member_key
        client = self._clients.get(client_id)
        if client is None:
            return None
        member = client.members.get(channel)
        return None if member is None else _info(member)

    def _report_if_due(self) -> HubReport | None:
        if time.monotonic() - self._reported_at < _HEARTBEAT_SECONDS - _BATCH_DELAY_SECONDS:
            return None
        self._reported_at = time.monotonic()
        return self._report()


def _info(member: Member) -> ClientInfo:
    return ClientInfo(member.client.id, member.user, member.client.info, member.grant and member.grant.info)


def _as_push(change: PresenceChange, member: Member) -> Reply:
    kind = "join" if change.joined else "leave"
    return {"push": {"channel": member.channel_name, kind: {"info": info_as_reply(change.info)}}}


def _notify_members(room: Room, changes: Sequence[PresenceChange], moments: Sequence[float]) -> None:
    """Send each member the changes that happened since it joined. A presence query covers the earlier ones.

    An entire room may join or leave at the same time, so encode once per wire format and write once per member.
    """
    in_order = sorted(moments)
    encoded: dict[int, list[bytes]] = {}
    # Members share frames if they use the same wire format and joined at the same point in the list of changes.
    framed: dict[tuple[int, int], Frames] = {}
    recipients: list[tuple[Client, Frames]] = []
    for member in room.members:
        if not member.wants_join_leave or member.joined_at > in_order[-1]:
            continue
        codec = member.client.codec
        if member.wire_format not in encoded:
            encoded[member.wire_format] = [codec.encode(_as_push(each, member)) for each in changes]
        group = member.wire_format, bisect.bisect_left(in_order, member.joined_at)
        if group not in framed:
            timed = zip(encoded[member.wire_format], moments, strict=True)
            framed[group] = Frames([message for message, at in timed if at >= member.joined_at], codec.binary)
            framed[group].channel = member.channel_name
        recipients.append((member.client, framed[group]))
    if recipients:
        write = room.writer(len(recipients), max(len(frames.wire) for frames in framed.values()))
        for client, frames in recipients:
            write(client, frames)
