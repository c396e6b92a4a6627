"""The messages of the ``attach`` protocol, and the codec that writes today's publications in it."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Raw

from zzol_relay.base.redis.entry import Entry
from zzol_relay.compat.channels import aggregate_of
from zzol_relay.hub.rooms.positions import entry_id_of, offset_of
from zzol_relay.hub.rooms.publication import Render
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Reply, Request, as_json

encode = msgspec.json.Encoder().encode

_POSITION = re.compile(r"([0-9A-Za-z_.~-]{1,96}):([0-9]{1,20}-[0-9]{1,20})")
_TEXT = b'{"attach_text":'
"""Rooms keep only JSON, but ``render`` may return any text. That is kept in such an object."""
_has_types: ContextVar[bool] = ContextVar("has_types", default=False)
"""Tells ``render_event`` that the keys of the calling hub begin with a type of aggregate."""


class _Text(msgspec.Struct):
    attach_text: str


class Attach(msgspec.Struct, frozen=True, tag_field="op", tag="attach", forbid_unknown_fields=True):
    """The first message of a client."""

    room: Annotated[str, Meta(min_length=1, max_length=128)]
    token: Annotated[str, Meta(max_length=2048)] | None = None
    resume: Annotated[str, Meta(max_length=256)] | None = None


def decode(message: str | bytes, decoder: msgspec.json.Decoder[Any]) -> tuple[Any, str]:
    """The decoded message and '', or None and what is wrong with it."""
    if isinstance(message, bytes):
        return None, "send text, not binary"
    try:
        return decoder.decode(message), ""
    except (msgspec.DecodeError, UnicodeEncodeError, RecursionError) as error:
        return None, str(error)[:200] or type(error).__name__


def recovery_from(resume: str | None) -> Request:
    """Today's request for a client's ``<epoch>:<entry id>``. For anything else it does not ask to recover."""
    match = _POSITION.fullmatch(resume or "")
    return Request(recover=True, epoch=match[1], offset=offset_of(match[2])) if match else Request()


def id_at(offset: int) -> str:
    """The entry id of an offset. If the offset stands for several entries, an id from which nobody recovers."""
    return entry_id_of(offset) or f"{str(entry_id_of(offset - 1)).partition('-')[0]}-4095"


def as_text(message: bytes) -> bytes:
    """Raises unless it is UTF-8. A client would close its connection, and again after each reconnect."""
    if not isinstance(message, bytes):
        raise TypeError(f"a message for clients must be bytes, not {type(message).__name__}")
    message.decode()
    return message


def text_frame(message: bytes) -> bytes:
    """The message as one text frame, as a server sends it."""
    return Frames((message,), False).wire


def render_event(entry: Entry) -> bytes | None:
    """An entry as the message ``event``. Raises ``ValueError`` if its data is not JSON."""
    room = aggregate_of(entry.channel)[1] if _has_types.get() else entry.key
    return _event(entry.id, entry.event_id, room, entry.type, as_json(entry.data), entry.sequence)


def _event(id_: str, event_id: str, room: str | None, type_: str, data: bytes, sequence: int | None) -> bytes:
    return encode({
        "op": "event", "id": id_, "event_id": event_id, "room": room, "type": type_, "data": Raw(data),
        "sequence": sequence,
    })  # fmt: skip


def with_any_text(render: Render, *, has_types: bool) -> Render:
    """``render`` for today's rooms."""

    def render_json(entry: Entry) -> bytes | None:
        before = _has_types.set(has_types)
        try:
            message = render(entry)
        finally:
            _has_types.reset(before)
        if not isinstance(message, bytes):
            return message
        try:
            # Data that only looks like our object must not be unpacked.
            if not message.startswith(_TEXT):
                as_json(message)
                return message
        except msgspec.DecodeError:
            pass
        return _TEXT + encode(message.decode()) + b"}"

    return render_json


def _text_in(data: bytes) -> bytes:
    """``Rules.per_user`` may have added its field to the object. Text has no place for that."""
    return msgspec.json.decode(data, type=_Text).attach_text.encode()


class AttachCodec:
    """The part of today's ``Codec`` that rooms use. With ``rendered``, a publication's data is the whole message."""

    binary = False

    def __init__(self, room_of: Callable[[str], str], *, rendered: bool) -> None:
        self._room_of = room_of
        self._rendered = rendered

    def push(self, channel: str, data: bytes, offset: int, tags: dict[str, str]) -> bytes:
        if not tags:
            # It comes from send(), not from an entry.
            return data
        if self._rendered:
            return _text_in(data) if data.startswith(_TEXT) else data
        sequence = int(tags["sequence"]) if "sequence" in tags else None
        return _event(id_at(offset), tags["id"], self._room_of(channel), tags["type"], data, sequence)

    def publication(self, channel: str, publication: Reply) -> bytes:
        return self.push(channel, bytes(publication["data"]), publication["offset"], publication["tags"])

    def encode(self, reply: Reply) -> bytes:
        return self.publication(reply["push"]["channel"], reply["push"]["pub"])
