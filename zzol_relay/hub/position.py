"""A client's place in a channel."""

from __future__ import annotations

from typing import NamedTuple


class Position(NamedTuple):
    """The position in a durable channel from which a client subscribes.

    Attributes:
        offset: The sequence number of the channel's last event, or 0 if it has no events yet.
        epoch: The stream's epoch. An offset is only valid within its epoch.
    """

    offset: int
    epoch: str
