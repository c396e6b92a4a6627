"""What an ``EventSource`` asks for: the query of ``/connection/events``, and the id with which it reconnects.

An id has one position for each channel, in the order of the address, which a browser always repeats::

    ?channel=chat:1&channel=room:A        17:db-5f0c,256114688003:9a41~3

A position is ``offset:epoch``, so a backend can write one by itself. It is empty until the client has entered the
channel. An id allows nothing: the hub checks it like the position of any other client.
"""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Iterable
from typing import Literal, NamedTuple

from zzol_relay.base.events.event import MAX_CHANNEL

Format = Literal["data", "full", "html"]

_MAX_CHANNELS = 32
"""Each event repeats the positions of all channels, about 35 bytes for each."""
FINAL = "!"
"""Ends the id of a client that must not reconnect."""

_POSITION = re.compile(r"([0-9]{1,16})(?::([\w.~-]{0,64}))?", re.ASCII)
_MAX_OFFSET = (1 << 53) - 1


class AddressError(ValueError):
    """The query is invalid. The text is for the page's developer, and quotes nothing of the request."""


class Position(NamedTuple):
    offset: int
    epoch: str

    def __str__(self) -> str:
        return f"{self.offset}:{self.epoch}"

    @property
    def is_the_start(self) -> bool:
        """Whether it requests all events that the channel still has."""
        return not self.offset and not self.epoch


_UNKNOWN = Position(0, "unknown")
"""No stream has this epoch, so the client is told to load again."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    channels: dict[str, Position | None]
    """Where the client resumes in each channel. None means at the current end."""
    token: str | None = dataclasses.field(repr=False)
    format: Format
    has_loaded_state: bool
    """The positions are those of ``since``, which the page has got along with a state."""
    wants_pings: bool
    """``events.js`` asks for pings as events, because a page cannot see a comment."""


def is_final(last_event_id: str) -> bool:
    return last_event_id.endswith(FINAL)


def read_address(query: Iterable[tuple[str, str]], last_event_id: str) -> Address:
    """Parse the query, or raise ``AddressError``. Unknown parameters are ignored: a load balancer may need them."""
    fields: dict[str, list[str]] = {}
    for name, value in query:
        fields.setdefault(name, []).append(value)
    names = list(dict.fromkeys(fields.get("channel", ())))
    if not names or not all(0 < len(name) <= MAX_CHANNEL for name in names):
        raise AddressError(f"name a channel of up to {MAX_CHANNEL} characters: ?channel=room:ABCD")
    if len(names) > _MAX_CHANNELS:
        raise AddressError(f"an EventSource may have {_MAX_CHANNELS} channels at most")
    format_ = _last(fields, "format") or "data"
    if format_ not in typing.get_args(Format):
        raise AddressError("format must be data, full or html")

    since = _positions(",".join(fields.get("since", ())), len(names))
    if since is None:
        raise AddressError("since needs OFFSET:EPOCH for each channel, in their order, with commas between them")
    positions = since
    if last_event_id:
        # The page has done nothing wrong if this is unreadable, and an error would end its events for good.
        positions = _positions(last_event_id, len(names)) or [_UNKNOWN] * len(names)
    return Address(
        channels=dict(zip(names, positions, strict=True)),
        token=_last(fields, "token") or None,
        format=typing.cast(Format, format_),
        has_loaded_state=not last_event_id,
        wants_pings="zzol-ping" in fields,
    )


def _last(fields: dict[str, list[str]], name: str) -> str:
    return fields.get(name, [""])[-1]


def _positions(text: str, count: int) -> list[Position | None] | None:
    """None unless the text is empty, or has exactly ``count`` positions."""
    # A page that goes on with a new token passes the id of the final event as ``since``.
    text = text.removesuffix(FINAL)
    if not text:
        return [None] * count
    parts = text.split(",", count)
    if len(parts) != count:
        return None
    positions: list[Position | None] = []
    for part in parts:
        match = _POSITION.fullmatch(part.strip())
        if match is not None and int(match[1]) <= _MAX_OFFSET:
            positions.append(Position(int(match[1]), match[2] or ""))
        elif not part:
            positions.append(None)
        else:
            return None
    return positions
