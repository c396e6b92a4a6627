"""The game's two streams, and how its events are made.

``room`` carries everything that happens in rooms. The join code is the key of the channel, so the events of
``room:ABCD`` stay in order. ``results`` carries the results that one process must write to the database.
"""

from __future__ import annotations

import uuid

import msgspec
import orjson

from zzol_relay import Event, Stream

__all__ = ["RESULTS", "ROOM", "channel_of", "room_event", "streams"]

ROOM = "room"
RESULTS = "results"


def streams(shards: int = 4, retention: float = 600.0) -> tuple[Stream, ...]:
    """The streams to give to ``Relay``. Use the same numbers in all processes."""
    return (
        Stream(name=ROOM, shards=shards, retention=retention),
        Stream(name=RESULTS, shards=1, retention=retention, groups=True),
    )


def channel_of(code: str) -> str:
    """The channel of the room with this join code."""
    return f"{ROOM}:{code}"


def room_event(type: str, code: str, data: msgspec.Struct, *, event_id: uuid.UUID | None = None) -> Event:
    """An event of the room with this join code. ``data`` is a struct of ``rules.events``."""
    return Event(channel_of(code), type, orjson.Fragment(msgspec.json.encode(data)), event_id=event_id)
