"""What the adapters for Socket.IO and Channels share: a stream that no hub serves, and the entries that they forward.

Their events name their own recipients. Each process reads the whole stream, and forwards to its own sockets.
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
"""The key of the shared channel. A socket expects the events of all its rooms in one order."""


class AdapterStreams:
    """Keeps the hubs and the adapters of one relay on different streams, whichever is created first."""

    def __init__(self) -> None:
        self._owners: dict[str, object] = {}
        self._of_hubs: set[str] = set()

    def add_adapter(self, stream: str, owner: object) -> None:
        if stream in self._of_hubs:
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
        self._of_hubs.update(streams)


def forward_each(
    entries: Iterable[Entry], decoder: msgspec.json.Decoder[T], apply: Callable[[T], None], *, replayable: type
) -> None:
    """Call ``apply`` with the data of each entry. An entry that fails costs no other.

    Sockets have probably had what an operator republishes. They have not had a replayed dead letter, but it is out of
    order. So only ``replayable`` data is applied: a late change of a room could undo a newer one.
    """
    for entry in entries:
        if is_republished(entry):
            continue
        try:
            data = decoder.decode(entry.data)
            if isinstance(data, replayable) or not entry.replayed:
                apply(data)
        except Exception as error:
            # The error's text may quote the payload.
            log.error(
                "could not forward an event to this process's sockets; see it with 'zzol-relay find EVENT_ID'."
                " Only one emitter or channel layer may write to its stream",
                extra={"event_id": entry.event_id, "channel": entry.channel, "error": type(error).__name__},
            )


def log_loss(loss: Loss) -> None:
    """The ``on_loss`` of an adapter's subscription."""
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
