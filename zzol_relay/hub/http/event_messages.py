"""Decode the JSON messages that the hub writes to an ``EventSource`` connection, and convert publications to SSE."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
from msgspec import Raw, Struct

from zzol_relay.hub.http import event_format
from zzol_relay.hub.http.event_address import Format
from zzol_relay.hub.rooms.publication import FROM_CLIENT_TAG
from zzol_relay.hub.wire.connection import Frames

_MAX_CACHE_BYTES = 128 * 1024
"""The frame cache can be small, because the hub writes the same frames to a room's members one after another."""
_OVERHEAD_BYTES = 160
"""The per-event overhead that the hub's limits allow for, in addition to the data."""
_MAX_GROWTH_BYTES = 8 * 1024


class _Tags(Struct):
    type: str = ""
    id: str = ""
    from_client: str = msgspec.field(default="", name=FROM_CLIENT_TAG)


class _Publication(Struct):
    data: Raw
    offset: int
    tags: _Tags


class _Unsubscribe(Struct):
    code: int
    reason: str


class _Push(Struct):
    channel: str = ""
    pub: _Publication | None = None
    unsubscribe: _Unsubscribe | None = None


class Subscribed(Struct):
    """A subscribe result. ``offset`` is the position before the ``publications``, and ``data`` is a snapshot."""

    recovered: bool
    offset: int
    epoch: str
    data: Raw = Raw()
    publications: list[_Publication] = []


class Error(Struct):
    code: int
    message: str
    temporary: bool


class Message(Struct):
    """A message from the hub. A message with no fields set is a ping."""

    id: int = 0
    subscribe: Subscribed | None = None
    error: Error | None = None
    push: _Push | None = None


_decode = msgspec.json.Decoder(Message).decode


class Events(NamedTuple):
    """Consecutive publications from one channel, formatted once for all of its clients.

    Only the event IDs differ between clients, so ``template`` has placeholders, such as ``id: %b17:%b`` for offset 17.
    """

    channel: str
    template: bytes
    id_count: int
    last_offset: int

    def text(self, before: bytes, after: bytes) -> bytes:
        """Fill in the template with the parts of the client's ID ``before`` and ``after`` this channel's offset."""
        return self.template % ((before, after) * self.id_count)

    def texts(self, before: bytes, after: bytes) -> Iterator[bytes]:
        """Like ``text``, but one event at a time."""
        start = 0
        while start < len(self.template):
            end = self.template.index(b"\n\n", start) + 2
            event = self.template[start:end]
            gaps = (before, after) if event.endswith(b":%b\n\n") else ()
            yield event % gaps
            start = end


class LazyEvents(NamedTuple):
    """A lazy alternative to ``Events``, for data that grows a lot when escaped (``<`` becomes ``\\u003c``).

    The hub sizes its writes by the unescaped data. Buffering all of the escaped text could exceed the limit, and get a
    healthy client disconnected as too slow.
    """

    channel: str
    format: Format
    publications: Sequence[_Publication]
    size: int
    last_offset: int

    def texts(self, before: bytes, after: bytes) -> Iterator[bytes]:
        """Yield the text in small chunks."""
        for each in self.publications:
            tags = each.tags
            yield from event_format.publication_in_pieces(
                self.format,
                each.data,
                channel=self.channel,
                type=tags.type,
                event_id=tags.id,
                is_text=bool(tags.from_client),
            )
            end = b"\n\n"
            yield event_format.with_id(end, b"%b%d:%b" % (before, each.offset, after)) if each.offset else end


def events_of(format: Format, channel: str, publications: Sequence[_Publication]) -> Events | LazyEvents:
    parts = []
    size = 0
    id_count = 0
    last_offset = 0
    for each in publications:
        tags = each.tags
        text = event_format.publication(
            format, each.data, channel=channel, type=tags.type, event_id=tags.id, is_text=bool(tags.from_client)
        )
        text = text.replace(b"%", b"%%")
        # An event without an offset, such as a direct event in a durable stream, doesn't change the client's last ID.
        if each.offset:
            text = event_format.with_id(text, b"%%b%d:%%b" % each.offset)
            id_count += 1
            last_offset = each.offset
        parts.append(text)
        size += len(each.data) + _OVERHEAD_BYTES
    template = b"".join(parts)
    if len(template) > size + _MAX_GROWTH_BYTES:
        return LazyEvents(channel, format, publications, size, last_offset)
    return Events(channel, template, id_count, last_offset)


class FrameReader:
    """Converts frames to one format. It caches the result, because all members of a room get the same frames."""

    def __init__(self, format: Format) -> None:
        self._format = format
        self._cache: dict[bytes, list[Events | LazyEvents | Message]] = {}
        self._cache_bytes = 0

    def read(self, frames: Frames) -> list[Events | LazyEvents | Message]:
        content = self._cache.get(frames.wire)
        if content is None:
            if self._cache_bytes > _MAX_CACHE_BYTES:
                self._cache.clear()
                self._cache_bytes = 0
            content = self._read(frames)
            self._cache[frames.wire] = content
            self._cache_bytes += len(frames.wire)
        return content

    def _read(self, frames: Frames) -> list[Events | LazyEvents | Message]:
        content: list[Events | LazyEvents | Message] = []
        for channel, messages in itertools.groupby(map(_decode, frames.messages), _published_in):
            if channel is None:
                content += messages
            else:
                publications = [each.push.pub for each in messages if each.push and each.push.pub]
                content.append(events_of(self._format, channel, publications))
        return content


def _published_in(message: Message) -> str | None:
    push = message.push
    return None if push is None or push.pub is None else push.channel
