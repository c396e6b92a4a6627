"""Stream ownership and entry forwarding, shared by the Socket.IO and Channels adapters.

Each adapter has a stream of its own, which no hub may serve. Its events specify their recipients, so every process
reads the whole stream and forwards each event to the matching local sockets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import msgspec

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry, is_republished
from zzol_relay.subscriptions.subscription import Loss

T = TypeVar("T")

log = get_logger("zzol_relay.adapter")

DEFAULT_KEY = "all"
"""The default channel key. Rooms share one channel because a socket expects events to be ordered across its rooms."""


class AdapterStreams:
    """Prevents an adapter from sharing its stream with a hub or another adapter, whichever is created first."""

    def __init__(self) -> None:
        self._owners: dict[str, object] = {}
        self._hub_streams: set[str] = set()

    def add_adapter(self, stream: str, owner: object) -> None:
        if stream in self._hub_streams:
            raise _shared_with_hub(stream)
        if self._owners.setdefault(stream, owner) != owner:
            raise ConfigurationError(
                f"the stream {stream!r} has an emitter or a channel layer already, so clients would get each event"
                " twice; create it once, or give the second one another stream"
            )

    def add_hub(self, streams: Sequence[str]) -> None:
        for stream in streams:
            if stream in self._owners:
                raise _shared_with_hub(stream)
        self._hub_streams.update(streams)


def forward_each(
    entries: Iterable[Entry], decoder: msgspec.json.Decoder[T], apply: Callable[[T], None], *, replayable: type
) -> None:
    """Call ``apply`` with each entry's decoded data. If an entry fails, log the error and continue.

    Entries that an operator republished are skipped, because the sockets have probably received them already. A
    replayed dead letter is new to the sockets but arrives out of order, so it's applied only if its data is an instance
    of ``replayable``. This keeps a stale change to a room's membership from undoing a newer one.
    """
    for entry in entries:
        if is_republished(entry):
            continue
        try:
            data = decoder.decode(entry.data)
            if isinstance(data, replayable) or not entry.replayed:
                apply(data)
        except Exception as error:
            # Log only the exception type, because the message may quote the payload.
            log.error(
                "could not forward an event to this process's sockets; see it with 'zzol-relay find EVENT_ID'."
                " Only one emitter or channel layer may write to its stream",
                extra={"event_id": entry.event_id, "channel": entry.channel, "error": type(error).__name__},
            )


def log_loss(loss: Loss) -> None:
    """Warn about missed events. This is the ``on_loss`` callback for an adapter's subscription."""
    log.warning(
        "this process's sockets may have missed events; recorded events that Redis has lost are sent again,"
        " but trimmed and direct ones are not",
        extra={"key": loss.stream_key, "loss": type(loss).__name__},
    )


def _shared_with_hub(stream: str) -> ConfigurationError:
    return ConfigurationError(
        f"a hub cannot share the stream {stream!r} with an emitter or a channel layer: it would send their private"
        " events to all its subscribers. Give each a stream of its own"
    )
