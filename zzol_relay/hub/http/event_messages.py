"""Reads the JSON messages that the hub writes to an ``EventSourceConnection``."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
from msgspec import Raw, Struct

from zzol_relay.hub.http import event_format
from zzol_relay.hub.http.event_address import Format

__all__ = ["Error", "Events", "Message", "Subscribed", "read_message"]

_MAX_KEPT = 512 * 1024
"""Bytes of messages. That is room for what the hub writes in one turn of the event loop."""


class _Tags(Struct):
    type: str = ""
    id: str = ""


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
    """``offset`` is the position before the ``publications``. ``data`` is a snapshot."""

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
    id: int = 0
    subscribe: Subscribed | None = None
    error: Error | None = None
    push: _Push | None = None


read_message = msgspec.json.Decoder(Message).decode


class _Event(NamedTuple):
    channel: str
    offset: int
    text: bytes


class Events:
    """Turns publications into events of one format. All members of a room get the same message, so it is read once."""

    def __init__(self, format: Format) -> None:
        self._format = format
        self._kept: dict[bytes, _Event] = {}
        self._kept_bytes = 0

    def of(self, message: bytes) -> _Event | None:
        """None if the message is not a publication."""
        event = self._kept.get(message)
        if event is not None:
            return event
        push = read_message(message).push
        if push is None or push.pub is None:
            return None
        if self._kept_bytes > _MAX_KEPT:
            self._kept.clear()
            self._kept_bytes = 0
        event = self.make(push.channel, push.pub)
        self._kept[message] = event
        self._kept_bytes += len(message)
        return event

    def make(self, channel: str, publication: _Publication) -> _Event:
        tags = publication.tags
        text = event_format.publication(
            self._format, publication.data, channel=channel, type=tags.type, event_id=tags.id
        )
        return _Event(channel, publication.offset, text)
