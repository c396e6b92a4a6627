"""Before a client is removed, it gets the events that were committed or published until then.

The order to remove it does not travel with them: a recorded event may not even be in Redis yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress

from zzol_relay.core.errors import BrokerError
from zzol_relay.core.events import MAX_SEQUENCE
from zzol_relay.core.log import get_logger
from zzol_relay.database.hub.channel_log import Range
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.codes import RefusedError
from zzol_relay.hub.durable_room import DurableRoom
from zzol_relay.hub.log_reader import LogReader
from zzol_relay.hub.rooms import Rooms

__all__ = ["send_last_events"]

_log = get_logger("zzol_relay.hub")

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.2


async def send_last_events(rooms: Rooms, client: Client, members: Collection[Member], timeout: float) -> None:
    """Returns when these members of the client have their events, or cannot get them, or after ``timeout`` seconds."""
    try:
        async with asyncio.timeout(timeout):
            async with asyncio.TaskGroup() as tasks:
                for member in members:
                    tasks.create_task(_reach_end(rooms, member), name="zzol-relay-hub-order")
            # What is held back for a client that lags would be dropped with its connection.
            while client.flush() or (client.unsent > client.connection.buffered and not client.closed):
                await asyncio.sleep(_FIRST_PAUSE)
    except TimeoutError:
        _log.info("a client is removed without its last events, after Limits.kick_wait")


async def _reach_end(rooms: Rooms, member: Member) -> None:
    room = rooms.get(member.channel)
    if room is None or not member.subscribed:
        return
    with suppress(BrokerError, RefusedError):
        await (room.reach_end() if isinstance(room, DurableRoom) else _until_sent(rooms.durable.reader, member))
    with suppress(BrokerError):
        if room.shard.position:
            await room.shard.catch_up()
    # A member of a durable room may be behind it.
    while isinstance(room, DurableRoom) and member.subscribed and member.snapshot_sequence == MAX_SEQUENCE:
        await asyncio.sleep(4 * _FIRST_PAUSE)


async def _until_sent(reader: LogReader, member: Member) -> None:
    """Wait until Redis has the channel's last committed event, and so all before it. Not for those of a pause."""
    last, pause = (await asyncio.shield(reader.end(member.channel, None))).released, _FIRST_PAUSE
    while last and member.subscribed:
        found = await asyncio.shield(reader.rows(Range(member.channel, last - 1, last, rows=1, size=1)))
        if not found.rows or found.rows[0].entry_id != "0-0":
            return
        await asyncio.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
