"""Messages between hubs: joins and leaves in a shard's table, directives (control commands) in the main table."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import math
import operator
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Struct

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.connections.errors import error_code
from zzol_relay.base.redis.connections.node_clients import NodeClients, NodeTasks
from zzol_relay.base.redis.connections.url import Address
from zzol_relay.hub.redis.member_table import main_table

_log = get_logger("zzol_relay.hub")

_POLL_SECONDS = 0.1
"""The polling interval for tables in multiple cluster slots, which a single blocking XREAD can't cover."""
_DELAY_PER_TABLE_SECONDS = 0.0001
"""The pause between reads per additional table. Each table adds to the cost of a read, even if it is idle."""
_ENTRIES_PER_READ = 2000
"""The approximate maximum number of entries per read, across all tables."""


class PresenceChange(Struct, frozen=True):
    channel: str
    joined: bool
    info: ClientInfo
    at: float = math.inf
    """An upper bound on the ``time.monotonic()`` at which the change became visible in the member tables.

    For a client that left before its join was written, this is backdated to the time it left.
    """


class _Delay(Struct):
    """The time between a client's leave and its announcement, if the client left before its join was written."""

    late_ms: int = 0


class Disconnect(Struct, frozen=True):
    """Asks all hubs to close the connections of a user, or one connection."""

    user: str | None
    client: str | None
    code: int
    reason: str

    def __post_init__(self) -> None:
        if not self.user and not self.client:
            raise ValueError("name the user or the client to disconnect")


class TableChange(Struct, frozen=True):
    """A change to a ``UserTable``. See ``user_table`` for the meaning of the fields."""

    table: str
    record: bytes
    before: bytes
    mark: bytes


class Directive(Struct, frozen=True, omit_defaults=True):
    """Asks all hubs to act on a user's connections, or on a single connection.

    ``name`` is the channel name as the client sees it, ``data`` is JSON, and ``keep`` lists client IDs to exclude.
    """

    action: str
    id: str = ""
    user: str = ""
    client: str = ""
    channel: str = ""
    name: str = ""
    info: Any = None
    data: str = ""
    expires: float = 0.0
    offset: int = 0
    epoch: str = ""
    code: int = 0
    reason: str = ""
    keep: tuple[str, ...] = ()
    change: TableChange | None = None
    from_start: bool = False
    """Whether the caller asked for offset 0 without an epoch. ``epoch`` is still set, for earlier releases."""
    start_offset: int = 0
    entry: str = ""
    """For a subscribe to a durable channel, the shard's last entry ID. The client gets the direct events after it."""
    confirm: bool = False
    """Whether the sender waits for each hub to confirm that it has executed the directive."""


Announcement = PresenceChange | Disconnect | Directive


def announcement(prefix: str, directive: Disconnect | Directive) -> Command:
    news = f"{main_table(prefix)}:news"
    kind = "order" if isinstance(directive, Directive) else "disconnect"
    return ("XADD", news, "MAXLEN", "~", 20_000, "*", kind, msgspec.json.encode(directive))


@dataclasses.dataclass(slots=True)
class _Cursor:
    table: str
    since: float
    position: bytes = b""
    returned: bytes = b"0-0"
    """The entry ID up to which ``read`` has returned the announcements."""
    clock_offset: float = 0.0
    """``time.monotonic()`` minus Redis's time, as of the last read. Overestimated by the reply's latency."""
    last_added: float = -math.inf

    def latest_add_time(self, entry_id: bytes) -> float:
        """Return the latest ``time.monotonic()`` at which Redis could have added this entry.

        Successive results never decrease, so a leave can't appear to precede its join.
        """
        added = (_milliseconds(entry_id) + 1) / 1000 + self.clock_offset
        self.last_added = max(self.last_added, min(added, time.monotonic()))
        return self.last_added


_Read = list[tuple[_Cursor, list[Any]]]


class AnnouncementReader:
    """Reads announcements from a changing set of tables. A new table is picked up within ``block`` seconds."""

    def __init__(self, settings: Settings, block: float) -> None:
        self._block = block
        self._clients = NodeClients(settings)
        self._one_slot_at_a_time = self._clients.cluster
        self._tasks: NodeTasks[_Read] = NodeTasks("zzol-relay-hub-news")
        self._cursors: dict[str, _Cursor] = {}
        self._delays: dict[Address | None, float] = {}
        self._error: BaseException | None = None

    async def read(self, tables: Mapping[str, float]) -> list[Announcement]:
        """Wait briefly for new announcements and return them. May raise ``BrokerError``.

        ``tables`` maps each table to the ``time.monotonic()`` from which to start reading it.
        """
        error = self._error
        self._error = None
        if error is not None:
            raise error
        self._cursors = {key: self._cursors.get(key) or _Cursor(key, since) for key, since in tables.items()}
        self._tasks.start(await self._clients.split(tables), self._read)
        await self._tasks.wait_for_any(self._block)
        reads, error = self._tasks.collect()
        if error is not None and not reads:
            raise error
        self._error = error
        found = []
        for cursor, entries in itertools.chain.from_iterable(reads):
            if self._cursors.get(cursor.table) is cursor:
                for entry_id, fields in entries:
                    cursor.returned = entry_id
                    news = self._decode_or_skip(cursor, entry_id, fields)
                    if news is not None:
                        found.append((_milliseconds(entry_id), news))
        return [news for _, news in sorted(found, key=operator.itemgetter(0))]

    def has_returned(self, table: str, entry_id: bytes) -> bool:
        returned = self._cursors[table].returned if table in self._cursors else b"0-0"
        return entry_order(returned.decode()) >= entry_order(entry_id.decode())

    async def stop(self) -> None:
        await self._tasks.stop()
        self._cursors = {}
        self._error = None
        self._clients.close()

    async def _read(self, node: Address | None, tables: list[str]) -> _Read:
        cursors = {f"{table}:news": self._cursors[table] for table in tables}
        await asyncio.sleep(self._delays.pop(node, 0.0))
        new = {news: cursor for news, cursor in cursors.items() if not cursor.position}
        if new:
            await self._find_positions(node, new)
        count = max(10, min(200, _ENTRIES_PER_READ // len(cursors)))
        polls = self._one_slot_at_a_time and len(cursors) > 1
        read: Command
        if polls:
            read = ("XREAD", "COUNT", count, "STREAMS")
            groups = [[news] for news in cursors]
        else:
            read = ("XREAD", "COUNT", count, "BLOCK", round(self._block * 1000), "STREAMS")
            groups = [list(cursors)]
        commands = [(*read, *group, *[cursors[news].position for news in group]) for group in groups]
        try:
            *replies, (seconds, micros) = await self._clients.run(node, *commands, ("TIME",), wait=self._block)
        except BrokerError as error:
            if error_code(error.__cause__) != "CROSSSLOT":
                raise
            # Some clusters are exposed through a single redis:// address, so only this error reveals them.
            self._one_slot_at_a_time = True
            return []
        found = [(cursors[news.decode()], entries) for reply in replies for news, entries in reply or ()]
        clock_offset = time.monotonic() - int(seconds) - int(micros) / 1e6
        for cursor, entries in found:
            cursor.clock_offset = clock_offset
            cursor.position = entries[-1][0]
        if all(len(entries) < count for _, entries in found):
            self._delays[node] = _POLL_SECONDS if polls else _DELAY_PER_TABLE_SECONDS * (len(cursors) - 1)
        return found

    async def _find_positions(self, node: Address | None, cursors: Mapping[str, _Cursor]) -> None:
        """Start each new cursor at its ``since`` time, so that clients see every change after their presence query."""
        ends = [("XREVRANGE", news, "+", "-", "COUNT", 1) for news in cursors]
        *lasts, (seconds, micros) = await self._clients.run(node, *ends, ("TIME",))
        now = int(seconds) * 1000 + int(micros) // 1000
        for cursor, last in zip(cursors.values(), lasts, strict=True):
            end = last[0][0] if last else b"0-0"
            start = now - int((time.monotonic() - cursor.since) * 1000) - 2
            # If the last entry is in the future, the clock was set back, and entry IDs can't be used as timestamps.
            can_go_back = 0 < start <= _milliseconds(end) <= now
            cursor.position = b"%d-0" % start if can_go_back else end
            cursor.returned = cursor.position

    def _decode_or_skip(self, cursor: _Cursor, entry_id: bytes, fields: Sequence[bytes]) -> Announcement | None:
        """Decode an entry, or log and skip it. The cursor has advanced, so raising would lose the rest of the batch."""
        try:
            return self._decode(cursor.latest_add_time(entry_id), *fields)
        except Exception as error:
            extra = {"key": f"{cursor.table}:news", "id": entry_id.decode(), "error": type(error).__name__}
            _log.warning("an announcement of another process could not be read, and is skipped", extra=extra)
            return None

    def _decode(self, latest_add_time: float, kind: bytes, value: bytes, *rest: bytes) -> Announcement | None:
        if kind == b"order":
            directive = msgspec.json.decode(value, type=Directive)
            if not rest:
                return directive
            # Field names and values alternate. The fields are table, record, before and mark.
            change = TableChange(rest[1].decode(), *rest[3:8:2])
            return msgspec.structs.replace(directive, change=change)
        if kind == b"disconnect":
            return msgspec.json.decode(value, type=Disconnect)
        if kind in (b"join", b"leave"):
            info = msgspec.json.decode(value, type=ClientInfo)
            late = msgspec.json.decode(value, type=_Delay).late_ms / 1000
            return PresenceChange(rest[1].decode(), kind == b"join", info, at=latest_add_time - late)
        return None


def _milliseconds(entry_id: bytes) -> int:
    return int(entry_id.partition(b"-")[0])
