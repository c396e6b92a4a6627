"""Removes the members of dead hubs from shards in which no other hub has members. Elsewhere, heartbeats do that."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from zzol_relay.base.errors import BrokerError
from zzol_relay.base.redis.connections.node_clients import NodeClients, NodeTasks
from zzol_relay.base.redis.connections.url import Address
from zzol_relay.hub.redis.member_table import PresenceLayout, main_table, removal

_SCANS_UNTIL_DEAD = 5
"""A hub is dead only if this many scans in a row find the same heartbeat. After an outage, or if the clock was set
forward, all hubs look dead for a moment."""


class MemberSweeper:
    def __init__(self, prefix: str, clients: NodeClients) -> None:
        self._prefix = prefix
        self._clients = clients
        self._tasks: NodeTasks[None] = NodeTasks("zzol-relay-hub-sweep")
        self._oldest: dict[str, tuple[list[Any], int]] = {}
        """For each table its oldest heartbeat, if any, and how often that was seen."""

    async def sweep(self, layouts: Mapping[PresenceLayout, bool]) -> None:
        """Start a scan of all tables of ``layouts``. Call it with each heartbeat. Raises ``BrokerError``.

        A layout that is not in use is taken off the list when its tables are empty.
        """
        _, error = self._tasks.collect()
        if error is not None:
            raise error
        tables = {layout: layout.tables(self._prefix) for layout in layouts}
        self._oldest = {key: self._oldest.get(key, ([], 0)) for keys in tables.values() for key in keys}
        empty = {key for key, (oldest, scans) in self._oldest.items() if scans and not oldest}
        ended = [str(layout) for layout, used in layouts.items() if not used and empty.issuperset(tables[layout])]
        keys = [*self._oldest, main_table(self._prefix)] if ended else self._oldest
        self._tasks.start(await self._clients.split(keys), functools.partial(self._scan, ended))

    def forget(self) -> None:
        """Drop the scan counts, because other hubs sweep now."""
        self._oldest = {}

    async def stop(self) -> None:
        await self._tasks.stop()
        self.forget()

    async def _scan(self, ended: list[str], node: Address | None, tables: list[str]) -> None:
        try:
            main = main_table(self._prefix)
            if main in tables:
                tables.remove(main)
                await self._clients.run(node, ("ZREM", f"{main}:layouts", *ended))
            replies = await self._clients.run(node, *[("ZRANGE", table, 0, 0, "WITHSCORES") for table in tables])
            for table, oldest in zip(tables, replies, strict=True):
                before, scans = self._oldest.get(table, ([], 0))
                scans = scans + 1 if oldest == before else 1
                self._oldest[table] = oldest, scans
                more = bool(oldest) and scans >= _SCANS_UNTIL_DEAD
                while more:
                    ((_, more, _),) = await self._clients.run(node, removal(table))
        except BrokerError:
            # The hubs that have members on that server report it.
            self._oldest |= {table: ([], 0) for table in tables}
