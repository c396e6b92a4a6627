"""Let operators list hubs, channels and members."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Any

import msgspec
from redis.exceptions import RedisError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.hub.redis.announcements import Disconnect, announcement
from zzol_relay.hub.redis.member_table import (
    PresenceLayout,
    alive_hubs,
    listed_layouts,
    main_table,
    pairs,
    present,
    read_hubs,
    read_layouts,
)
from zzol_relay.hub.redis.registry import HubReport


class HubDirectory:
    """Synchronous queries across all hubs. Methods may raise ``BrokerUnavailableError``."""

    def __init__(self, settings: Settings, servers: Servers) -> None:
        self._prefix = settings.key_prefix
        self._main = main_table(self._prefix)
        self._servers = servers

    def hubs(self) -> dict[str, HubReport]:
        """Return the report of each live hub, keyed by hub ID."""
        ((now, hubs, reports),) = self._run(
            {self._main: (*read_hubs(self._main), ("HGETALL", f"{self._main}:reports"))}
        )
        alive = alive_hubs(now, hubs)
        return {hub: msgspec.json.decode(report, type=HubReport) for hub, report in pairs(reports) if hub in alive}

    def channels(self, first: int, count: int) -> tuple[int, list[tuple[str, int]]]:
        """Return the number of occupied channels, and one page of (channel, member count) pairs, largest first."""
        # Each layout contains all of its stream's members, so one layout per stream is enough.
        newest = {layout.stream: layout for layout in self._layouts_in_use()}.values()
        tables = [key for each in newest for key in each.tables(self._prefix)]
        end = first + count
        replies = self._run({
            table: (("ZCARD", f"{table}:channels"), ("ZRANGE", f"{table}:channels", 0, end - 1, "REV", "WITHSCORES"))
            for table in tables
        })  # fmt: skip
        found = ((int(members), channel) for _, page in replies for channel, members in pairs(page))
        largest = heapq.nlargest(end, found)[first:]
        return sum(total for total, _ in replies), [(channel, members) for members, channel in largest]

    def members(self, channel: str) -> list[ClientInfo]:
        stream = channel.partition(":")[0]
        tables = [each.table(self._prefix, channel) for each in self._layouts_in_use() if each.stream == stream]
        replies = self._run({table: (*read_hubs(table), ("HGETALL", f"{table}:channel:{channel}")) for table in tables})
        return list({each.client: each for reply in replies for each in present(*reply)}.values())

    def announce(self, disconnect: Disconnect) -> None:
        self._run({self._main: (announcement(self._prefix, disconnect),)})

    def _layouts_in_use(self) -> list[PresenceLayout]:
        ((now, listed),) = self._run({self._main: (("TIME",), read_layouts(self._prefix))})
        return [layout for layout, used in listed_layouts(now, listed).items() if used]

    def _run(self, commands: dict[str, Sequence[Command]]) -> list[list[Any]]:
        """Run the commands with one request per server, and return the replies grouped by table."""
        if not commands:
            return []
        try:
            replies = self._servers.ask([(table, command) for table, group in commands.items() for command in group])
        except RedisError as error:
            replies = [error]
        for reply in replies:
            if isinstance(reply, Exception):
                self._servers.refresh()
                raise BrokerUnavailableError(f"Redis cannot be asked for the hubs: {describe(reply)}") from reply
        rest = iter(replies)
        return [[next(rest) for _ in group] for group in commands.values()]
