"""The payloads of an emitter's events, built from Socket.IO call arguments. The format is stored, so keep it stable."""

from __future__ import annotations

import numbers
import uuid
from typing import Any

import msgspec

from zzol_relay.base.errors import InvalidEventError

_EVENT_PACKET = 2
"""The packet type EVENT of the Socket.IO protocol."""
COLLECTIONS = (list, tuple, set, frozenset)


class UuidRoom(msgspec.Struct):
    """A room identified by a UUID. Socket.IO treats a UUID and its string form as different rooms."""

    uuid: uuid.UUID


class BinaryFrame(msgspec.Struct):
    base64: bytes


Room = str | int | UuidRoom


class Emit(msgspec.Struct, tag="emit"):
    """An ``emit()`` call. ``frames`` is the server's encoder output. ``rooms=None`` addresses the whole namespace."""

    namespace: str
    rooms: list[Room] | None
    skip_sids: list[str]
    frames: list[str | BinaryFrame]


class EnterRoom(msgspec.Struct, tag="enter_room"):
    namespace: str
    room: Room
    sid: str


class LeaveRoom(msgspec.Struct, tag="leave_room"):
    namespace: str
    room: Room
    sid: str


class CloseRoom(msgspec.Struct, tag="close_room"):
    namespace: str
    room: Room


RoomChange = EnterRoom | LeaveRoom | CloseRoom
Command = Emit | RoomChange


def emit_command(
    packet_class: Any,
    event: str,
    data: Any,
    *,
    to: Any = None,
    room: Any = None,
    skip_sid: Any = None,
    namespace: str | None = None,
    callback: object = None,
    ignore_queue: bool = False,
) -> Emit:
    """Build a command, interpreting the arguments as ``Server.emit`` does. Encoder errors propagate unchanged.

    Unlike there, an empty recipient isn't a broadcast: ``[]`` reaches nobody, and ``0`` and ``""`` are rooms.
    """
    if callback is not None or ignore_queue:
        name = "ignore_queue" if ignore_queue else "callback"
        raise InvalidEventError(name, "it works only within one process; remove it, or keep Socket.IO's own emit()")
    namespace = namespace or "/"
    skipped = skip_sid if isinstance(skip_sid, COLLECTIONS) else [skip_sid]
    packet = packet_class(_EVENT_PACKET, namespace=namespace, data=[event, *_arguments_of(data)])
    encoded = packet.encode()
    frames = encoded if isinstance(encoded, list) else [encoded]
    return Emit(
        namespace=_text("namespace", namespace),
        rooms=_stored_rooms(room if to is None else to),
        skip_sids=[_text("skip_sid", sid) for sid in skipped if sid],
        frames=[frame if isinstance(frame, str) else BinaryFrame(bytes(frame)) for frame in frames],
    )


def member_command(kind: type[EnterRoom | LeaveRoom], sid: object, room: object, namespace: str | None) -> RoomChange:
    return kind(namespace=_text("namespace", namespace or "/"), room=_stored_room(room), sid=_text("sid", sid))


def close_command(room: object, namespace: str | None) -> RoomChange:
    return CloseRoom(namespace=_text("namespace", namespace or "/"), room=_stored_room(room))


def native_room(room: Room) -> str | int | uuid.UUID:
    return room.uuid if isinstance(room, UuidRoom) else room


def _arguments_of(data: object) -> tuple[object, ...]:
    if isinstance(data, tuple):
        return data
    return () if data is None else (data,)


def _stored_rooms(to: object) -> list[Room] | None:
    if to is None:
        return None
    rooms = to if isinstance(to, list | tuple) else [to]
    return [_stored_room(room) for room in rooms]


def _stored_room(room: object) -> Room:
    if isinstance(room, str):
        return _text("room", room)
    if isinstance(room, numbers.Integral):
        return int(room)
    if isinstance(room, uuid.UUID):
        return UuidRoom(room)
    raise InvalidEventError("room", f"a {type(room).__name__} cannot be stored; use a str, an int or a UUID")


def _text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise InvalidEventError(name, f"pass a str, not {type(value).__name__}")
    # For an enum member, str() could return its name instead of its value.
    return str.__str__(value)
