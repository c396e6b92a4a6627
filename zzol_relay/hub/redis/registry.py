"""Share a hub's heartbeat, members and announcements with other hubs through Redis.

A member is stored and announced in the table for its channel's shard (see ``member_table``). During resharding, it is
also copied to the table for the other shard count, in which some hubs still look for it.
"""

from __future__ import annotations

import asyncio
import functools
import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Struct

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.connections.node_clients import NodeClients, NodeTasks
from zzol_relay.base.redis.connections.url import Address
from zzol_relay.hub.redis.announcements import (
    Announcement,
    AnnouncementReader,
    Directive,
    announcement,
)
from zzol_relay.hub.redis.confirmations import Confirmations
from zzol_relay.hub.redis.member_sweeper import MemberSweeper
from zzol_relay.hub.redis.member_table import (
    MemberKey,
    MemberTable,
    PresenceLayout,
    alive_hubs,
    listed_layouts,
    main_table,
    new_hub_id,
    pairs,
    present,
    read_hubs,
    read_layouts,
)
from zzol_relay.hub.redis.user_table import UserTable
from zzol_relay.hub.stalls import POLL_SECONDS, StallGuard

_WEBSOCKET = "websocket"

_MAX_CHANGES_PER_SCRIPT = 200
"""Keep each script call short, because it blocks Redis while it runs."""
_CHANGES_PER_ROUND_TRIP = 1000
"""The approximate maximum number of changes sent to one server at a time."""
_NODE_TIMEOUT_SECONDS = 0.5
"""How long to wait for an unresponsive cluster node before continuing with the others."""
_SWITCH_DELAY_SECONDS = 5.0
"""How long a hub keeps announcing in the old tables after resharding.

Every hub already reads those tables, and using them ensures that a resubscribing client's leave is announced before its
join.
"""
_LOOKBACK_SECONDS = 3.0
"""How far back to read a newly discovered layout's announcements. Hubs only discover layouts with a heartbeat."""
_SWEEPERS = 2
"""How many hubs scan all shards for dead hubs. If there were only one, its own death would be detected late."""


def transport_of(client_id: str) -> str:
    """Return the transport that ``HubRegistry.new_client_id`` encoded in a client ID."""
    parts = client_id.split("-")
    return parts[2] if len(parts) > 2 else _WEBSOCKET


class SlowClient(Struct, frozen=True):
    client: str
    user: str
    unsent: int


class HubReport(Struct, frozen=True):
    """The statistics that a hub sends with its heartbeat.

    ``streams`` maps each stream to its shard count. ``closed`` counts the connections closed since startup, by reason.
    ``uptime`` is in seconds. Earlier releases omit ``users`` and the fields after it.
    """

    name: str
    streams: dict[str, int]
    connections: int
    subscriptions: int
    deliveries_per_second: float
    slow: int
    slowest: list[SlowClient]
    closed: dict[str, int]
    users: int = 0
    channels: int = 0
    uptime: int = 0
    version: str = ""
    confirms: bool = False
    """Whether the hub confirms kicks. Release 1.11 doesn't."""


class HubRegistry:
    """One hub's asyncio interface to the shared tables. Async methods may raise ``BrokerError``.

    If ``announces`` is True, joins and leaves are announced for all streams except those in ``silent``.
    """

    def __init__(self, settings: Settings, *, announces: bool, silent: Collection[str] = ()) -> None:
        self.announces = announces
        self.stall = StallGuard()
        """Is told about each attempt at a heartbeat."""
        self._silent = silent
        self.prefix = settings.key_prefix
        # Use separate connections: client queries must not delay the heartbeat, and announcements use blocking reads.
        self._writer = NodeClients(settings)
        self._reader = NodeClients(settings)
        self._news = AnnouncementReader(settings, block=0.2 if announces else 2.0)
        self._writes: NodeTasks[bool] = NodeTasks("zzol-relay-hub-write")
        self._sweeper = MemberSweeper(self.prefix, self._writer)
        self.blocks = UserTable(self.prefix, "blocks", self.run_at_main)
        """The copies of blocks."""
        self.subscriptions = UserTable(self.prefix, "subscriptions", self.run_at_main)
        """Server-side subscriptions created by directives."""
        self.unconfirmed = UserTable(self.prefix, "unconfirmed", self.run_at_main)
        """The directives that may not have reached their clients."""
        self.confirmations = Confirmations(self.prefix, self.run_at_main)
        self.reset()

    def reset(self) -> None:
        """Reset the registry with a new hub ID, so that processes forked after the hub was created don't share one."""
        self._hub = new_hub_id()
        self._began_at = time.monotonic()
        self._unwatched_at = self._began_at
        self._members: dict[MemberKey, ClientInfo] = {}
        self._main = MemberTable(main_table(self.prefix), self._hub, None, announces=False)
        self._tables = {self._main.key: self._main}
        self._writing: set[str] = set()
        # This hub's layouts with the time it adopted each, and the layouts in which it announces joins and leaves.
        self._own_layouts: dict[PresenceLayout, float] = {}
        self._announcing: set[PresenceLayout] = set()
        # State learned from the last heartbeat.
        self._listed: dict[PresenceLayout, bool] = {}
        self._sweeps = False
        # The layouts in which each stream's members are stored.
        self._layouts: dict[str, list[PresenceLayout]] = {}
        self._all_tables: list[str] = []

    @property
    def hub_id(self) -> str:
        return self._hub

    def new_client_id(self, transport: str = _WEBSOCKET) -> str:
        """Return a new client ID. It includes the hub ID and any non-WebSocket transport, for operators to see."""
        client_id = f"{self._hub}-{secrets.token_hex(8)}"
        return client_id if transport == _WEBSOCKET else f"{client_id}-{transport}"

    # Writing

    def put(self, member_key: MemberKey, info: ClientInfo | None) -> None:
        """Add or update a member, or remove it if ``info`` is None. The next ``write`` sends the change to Redis."""
        if info is not None:
            self._members[member_key] = info
        elif self._members.pop(member_key, None) is None:
            return
        for table in self._tables_to_write(member_key[1]):
            table.put(member_key, info, announce=table.announces)

    async def write(self, shards: Mapping[str, int], report_if_due: Callable[[], HubReport | None]) -> None:
        """Write all pending changes, plus a heartbeat to every table whenever a report is due.

        ``shards`` maps each of this hub's streams to its current shard count. After an error, the next call retries.
        """
        began = time.monotonic()
        try:
            await self._write_all(shards, report_if_due)
        except BrokerError:
            self.stall.on_heartbeat(began, is_written=False)
            raise

    async def _write_all(self, shards: Mapping[str, int], report_if_due: Callable[[], HubReport | None]) -> None:
        more = True
        failure: BaseException | None = None
        while more:
            self._sync_layouts(shards)
            report = report_if_due()
            late, late_error = self._writes.collect()
            due = [key for key, table in self._tables.items() if report or table.has_changes]
            started = self._writes.start(await self._writer.split(due), functools.partial(self._write_to, report))
            if started:
                await asyncio.wait(started, timeout=_NODE_TIMEOUT_SECONDS if self._writer.cluster else None)
            results, error = self._writes.collect()
            if report and self._sweeps:
                await self._sweeper.sweep(self._listed)
            more = self._sync_layouts(shards) or any(results + late)
            failure = failure or error or late_error
            if failure and report:
                break
        if failure:
            raise failure

    async def stop(self) -> None:
        """Stop the background tasks."""
        await self._writes.stop()
        await self._sweeper.stop()
        await self._news.stop()

    async def sign_off(self) -> None:
        """Remove this hub and its members."""

        async def leave(node: Address | None, keys: list[str]) -> None:
            while keys:
                replies = await self._writer.run(node, *[self._tables[key].sign_off() for key in keys])
                keys = [key for key, (_, more, _) in zip(keys, replies, strict=True) if more]

        by_node = await self._writer.split(self._tables)
        for result in await asyncio.gather(*map(leave, by_node, by_node.values()), return_exceptions=True):
            if result is not None:
                raise result

    def close(self) -> None:
        self._writer.close()
        self._reader.close()

    async def _write_to(self, report: HubReport | None, node: Address | None, keys: list[str]) -> bool:
        """Write one batch to the tables on one server. Return whether another write is needed immediately."""
        # Skip tables with a write in flight: a cluster slot may have moved while we were writing to its old node.
        tables = [self._tables[key] for key in keys if key in self._tables and key not in self._writing]
        mine = {table.key for table in tables}
        self._writing |= mine
        began = time.monotonic()
        try:
            needs_resync = [table for table in tables if table.needs_resync]
            if needs_resync:
                stored = await self._writer.run(node, *[table.own_members() for table in needs_resync])
                for table, reply in zip(needs_resync, stored, strict=True):
                    table.queue_resync(reply)
            # Divide the budget among the tables with changes: 2 tables may write 200 changes each, 20 tables 50 each.
            busy_tables = max(1, sum(table.has_changes for table in tables))
            limit = max(10, min(_MAX_CHANGES_PER_SCRIPT, _CHANGES_PER_ROUND_TRIP // busy_tables))
            writes = [self._next_write(table, limit, report) for table in tables]
            reads: tuple[Command, ...] = ()
            if report and self._main in tables:
                reads = (*read_hubs(self._main.key), read_layouts(self.prefix))
            replies = await self._writer.run(node, *[command for command, _ in writes], *reads)
            again = [table.written(reply) for table, reply in zip(tables, replies, strict=False)]
        finally:
            self._writing -= mine
        if reads:
            self.stall.on_heartbeat(began, is_written=True)
            self._record_other_hubs(*replies[len(tables) :])
        return any(again) or any(more for _, more in writes)

    def _next_write(self, table: MemberTable, limit: int, report: HubReport | None) -> tuple[Command, bool]:
        """Build a table's next write. Only the main table gets the report, and the layouts that this hub uses."""
        if report and table is self._main:
            return table.write(limit, msgspec.json.encode(report), self._own_layouts.keys() | self._announcing)
        return table.write(limit)

    def _record_other_hubs(self, now: Sequence[Any], hubs: Sequence[Any], layouts: Sequence[Any]) -> None:
        self._listed = listed_layouts(now, layouts)
        self._sweeps = self._hub in sorted(alive_hubs(now, hubs))[:_SWEEPERS]
        if not self._sweeps:
            self._sweeper.forget()

    # Assigning members to tables

    def _sync_layouts(self, shards: Mapping[str, int]) -> bool:
        """Copy members to the tables that hubs use, and remove obsolete copies. Return whether anything changed."""
        now = time.monotonic()
        own = [PresenceLayout(stream, count) for stream, count in shards.items()]
        self._own_layouts = {layout: self._own_layouts.get(layout, now) for layout in own}
        announcing = self._layouts_to_announce_in(now)
        listed = [layout for layout, in_use in self._listed.items() if in_use]
        used = {*own, *announcing, *listed}
        layouts: dict[str, list[PresenceLayout]] = {}
        for layout in sorted(used):
            layouts.setdefault(layout.stream, []).append(layout)
        self._tables = {key: table for key, table in self._tables.items() if table is self._main or not table.unused}

        if layouts == self._layouts and announcing == self._announcing:
            return False
        self._layouts = layouts
        self._announcing = announcing
        self._all_tables = [key for layout in sorted(used) for key in layout.tables(self.prefix)]
        self._empty_other_tables(used)
        self._add_missing_copies(now)
        return True

    def _layouts_to_announce_in(self, now: float) -> set[PresenceLayout]:
        """Return the layouts in which to announce joins and leaves.

        After resharding, a stream keeps using its old layout for ``_SWITCH_DELAY_SECONDS``.
        """
        former = {layout.stream: layout for layout in self._announcing}
        announcing = set()
        for layout, since in self._own_layouts.items():
            is_time_to_switch = now - since >= _SWITCH_DELAY_SECONDS
            announcing.add(layout if is_time_to_switch else former.get(layout.stream, layout))
        return announcing

    def _empty_other_tables(self, used: Collection[PresenceLayout]) -> None:
        """Remove our members from unused tables, and update whether the remaining tables announce."""
        for table in self._tables.values():
            if table.layout is not None and table.layout in used:
                table.set_announces(self._announces_in(table.layout))
            else:
                for member_key in tuple(table.members):
                    table.put(member_key, None, announce=False)

    def _add_missing_copies(self, now: float) -> None:
        for member_key, info in self._members.items():
            for table in self._tables_to_write(member_key[1]):
                if member_key not in table.members:
                    table.put(member_key, info, announce=False)
                    table.occupied_since = min(table.occupied_since, now - _LOOKBACK_SECONDS)

    def _announces_in(self, layout: PresenceLayout) -> bool:
        """Return whether joins and leaves are announced in this layout."""
        return self.announces and layout in self._announcing and layout.stream not in self._silent

    def _tables_to_write(self, channel: str) -> list[MemberTable]:
        found = []
        for layout in self._layouts.get(channel.partition(":")[0], ()):
            key = layout.table(self.prefix, channel)
            if key not in self._tables:
                self._tables[key] = MemberTable(key, self._hub, layout, announces=self._announces_in(layout))
            found.append(self._tables[key])
        return found

    # Reading

    def tables_of(self, channel: str) -> tuple[str, ...]:
        """Return the tables in which other hubs may store the channel's members."""
        return tuple(layout.table(self.prefix, channel) for layout in self._layouts.get(channel.partition(":")[0], ()))

    async def remote_versions(self, tables: Sequence[str]) -> dict[tuple[str, str], bytes | None]:
        """Return the other hubs' write versions by (table, hub). An unchanged version means unchanged members."""
        found: dict[tuple[str, str], bytes | None] = {}
        for table in tables:
            now, hubs, versions = await self._read(table, "versions")
            written = dict(pairs(versions))
            found |= {(table, hub): written.get(hub) for hub in alive_hubs(now, hubs) if hub != self._hub}
        return found

    async def members(self, tables: Sequence[str], channel: str) -> list[ClientInfo]:
        """Return the channel's members on other hubs. The list may contain duplicates."""
        found = []
        for table in tables:
            replies = await self._read(table, f"channel:{channel}")
            found += [each for each in present(*replies) if each.hub != self._hub]
        return found

    async def announce(self, directive: Directive) -> None:
        await self.run_at_main(announcement(self.prefix, directive))

    async def news(self, *, everywhere: bool) -> list[Announcement]:
        """Wait briefly for new announcements and return them.

        Read the main table and the shards in which this hub has members, or all shards if ``everywhere`` is True.
        """
        tables = {self._main.key: self._began_at}
        now = time.monotonic()
        if everywhere:
            tables |= dict.fromkeys(self._all_tables, max(self._unwatched_at, now - _LOOKBACK_SECONDS))
        else:
            self._unwatched_at = now
            if self.announces:
                tables = {
                    key: table.occupied_since
                    for key, table in self._tables.items()
                    if table.members and table.layout and table.layout.stream not in self._silent
                } | tables
        return await self._news.read(tables)

    async def wait_for_directives(self) -> None:
        """Wait until ``news`` has returned every directive that Redis has now."""
        (last,) = await self.run_at_main(("XREVRANGE", f"{self._main.key}:news", "+", "-", "COUNT", 1))
        while last and not self._news.has_returned(self._main.key, last[0][0]):
            await asyncio.sleep(POLL_SECONDS)

    async def run_at_main(self, *commands: Command) -> list[Any]:
        return await self._reader.run_at(self._main.key, *commands)

    async def _read(self, table: str, name: str) -> list[Any]:
        return await self._reader.run_at(table, *read_hubs(table), ("HGETALL", f"{table}:{name}"))
