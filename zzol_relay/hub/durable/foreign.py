"""Refuse *foreign* channels: durable channels recorded by another database, whose outbox this hub can't read."""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from zzol_relay.base.events.event import MAX_SEQUENCE
from zzol_relay.base.log import Once, get_logger
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.durable.room import DurableRoom
from zzol_relay.hub.wire.codes import try_again

_log = get_logger("zzol_relay.hub")

_MAX_CACHED_CHANNELS = 10_000
"""A foreign channel that is evicted from the cache is detected again when its next event arrives."""


class ForeignChannels:
    """A cache of the foreign channels to refuse. ``source`` is this process's ``source`` setting.

    One of our own channels can look foreign if our processes disagree about ``source`` and the database has lost all of
    the channel's events. The refusal is therefore temporary: it ends when the stream's epoch changes, or when our
    database records an event in the channel.
    """

    def __init__(self, reader: LogReader, source: str) -> None:
        self._reader = reader
        self._source = source
        self._epochs: OrderedDict[str, str] = OrderedDict()
        self._once = Once()

    def mark_if_foreign(self, room: DurableRoom) -> None:
        """Mark a room's channel as foreign if its events came from a different ``source``.

        Call this when the room has received a recorded event, but our database has no events for the channel.
        """
        if room.source in ("", self._source):
            return
        self._epochs[room.channel] = room.epoch
        if len(self._epochs) > _MAX_CACHED_CHANNELS:
            self._epochs.popitem(last=False)
        stream = room.shard.stream
        if self._once.is_first(stream):
            fix = "send its clients to a hub of that database, or make the stream non-durable with durable=False"
            _log.error(
                "another database records a channel of a durable stream, so this hub refuses the channel",
                extra={"stream": stream, "source": room.source, "fix": fix},
            )

    async def raise_if_foreign(self, channel: str) -> None:
        """Raise ``RefusedError`` if the channel is foreign.

        A cached channel is rechecked against the database, which may raise ``BrokerUnavailableError``.
        """
        if channel not in self._epochs:
            return
        end = await asyncio.shield(self._reader.end(channel, MAX_SEQUENCE))
        epoch = (self._reader.epochs or {}).get(channel.partition(":")[0])
        is_still_foreign = not end.last and epoch is not None and self._epochs.get(channel) == epoch
        if is_still_foreign:
            raise try_again("another database records this durable channel; connect to a hub of that database")
        self._epochs.pop(channel, None)
