"""The channels of durable streams that another database records. A hub has only its own outbox, so it refuses them."""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from zzol_relay.base.events.event import MAX_SEQUENCE
from zzol_relay.base.log import get_logger
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.durable.room import DurableRoom
from zzol_relay.hub.wire.codes import try_again

_log = get_logger("zzol_relay.hub")

_MAX_CACHED_CHANNELS = 10_000
"""The size of the cache. An evicted channel is detected again with its next event."""


class ForeignChannels:
    """A cache of the channels to refuse. ``source`` is this process's setting.

    Our own channel can look foreign, if our processes disagree about ``source`` and the database has lost all its
    events. So the refusal is temporary, and ends with the durable epoch, or when our outbox gets the channel.
    """

    def __init__(self, reader: LogReader, source: str) -> None:
        self._reader = reader
        self._source = source
        self._epochs: OrderedDict[str, str] = OrderedDict()
        self._logged: set[str] = set()

    def record_unknown(self, room: DurableRoom) -> None:
        """Handle a room that got a recorded event although our database has none of its channel."""
        if room.source in ("", self._source):
            return
        self._epochs[room.channel] = room.epoch
        if len(self._epochs) > _MAX_CACHED_CHANNELS:
            self._epochs.popitem(last=False)
        stream = room.shard.stream
        if stream not in self._logged:
            self._logged.add(stream)
            fix = "send its clients to a hub of that database, or make the stream ordinary with durable=False"
            _log.error(
                "another database records a channel of a durable stream, so this hub refuses the channel",
                extra={"stream": stream, "source": room.source, "fix": fix},
            )

    async def refuse(self, channel: str) -> None:
        """Raises ``RefusedError`` if the channel is foreign, and may raise ``BrokerUnavailableError`` if it was."""
        if channel not in self._epochs:
            return
        end = await asyncio.shield(self._reader.end(channel, MAX_SEQUENCE))
        epoch = (self._reader.epochs or {}).get(channel.partition(":")[0])
        is_still_foreign = not end.last and epoch is not None and self._epochs.get(channel) == epoch
        if is_still_foreign:
            raise try_again("another database records this durable channel; connect to a hub of that database")
        self._epochs.pop(channel, None)
