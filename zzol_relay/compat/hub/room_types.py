"""Map old room names to channels.

In 0.1, room ``A`` is the channel ``STREAM:A``. In the pre-release, it was aggregate ID ``A`` of any aggregate type.
Programs for both versions create their hub with the same call, so ``game:org/123`` could be room "org/123" or room
"123". The operator resolves this by naming the aggregate type in ``ZZOL_OLD_ROOMS``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from zzol_relay.base.early.old_settings import OLD_ROOMS
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.events.event import validate_name
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.compat.channels import aggregate_of, channel_of

_log = get_logger("zzol_relay.hub")

_MAX_REPORTED = 16


class RoomNames:
    """Maps one stream's room names to channels. ``type`` is its aggregate type from ``ZZOL_OLD_ROOMS``, or None."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self.type = _named_types().get(stream)
        self._reported: set[str] = set()

    def channel(self, room: str) -> str:
        return f"{self._stream}:{room}" if self.type is None else channel_of(self._stream, self.type, room)

    def room(self, channel: str) -> str:
        return channel.partition(":")[2] if self.type is None else aggregate_of(channel)[1] or ""

    def report_missed(self, entries: Sequence[Entry], has_clients: Callable[[str], bool]) -> None:
        """Log an error, once for each type, if clients miss an entry that the pre-release would have sent them."""
        for entry in entries if len(self._reported) < _MAX_REPORTED else ():
            kind, room = aggregate_of(entry.channel)
            if kind is None or room is None or kind in self._reported:
                continue
            if (channel := self.channel(room)) != entry.channel and has_clients(channel):
                self._reported.add(kind)
                _log.error(
                    "clients of the old attach protocol do not get the events of this aggregate type; if your rooms"
                    " have this type, set the environment variable and restart (see zzol_relay/compat/UPGRADING.md)",
                    extra={"aggregate_type": kind, "variable": f"{OLD_ROOMS}={self._stream}={kind}"},
                )


def _named_types() -> dict[str, str]:
    types: dict[str, str] = {}
    for pair in os.environ.get(OLD_ROOMS, "").split(","):
        if not pair.strip():
            continue
        stream, _, kind = map(str.strip, pair.partition("="))
        try:
            validate_name("stream", stream)
            validate_name("aggregate_type", kind)
        except InvalidEventError:
            raise ConfigurationError(
                f"{OLD_ROOMS} has {pair!r}; write STREAM=AGGREGATE_TYPE, such as game=room,chat=table"
            ) from None
        if types.setdefault(stream, kind) != kind:
            raise ConfigurationError(f"{OLD_ROOMS} names two types for the stream {stream}; name only one")
    return types
