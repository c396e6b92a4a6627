"""Tells a shard of the database's last setback before this process sends to it. Every process runs this."""

from __future__ import annotations

from collections.abc import Iterable

from zzol_relay.core.delivery.timeline import Timeline
from zzol_relay.outbox.timeline.other_prefixes import prefix_of
from zzol_relay.settings import Settings
from zzol_relay.streams.keys import logical_stream
from zzol_relay.streams.outbox.timeline.shards import SetbackShards
from zzol_relay.streams.servers.cluster import Servers

__all__ = ["OlderCopies"]


class OlderCopies:
    """A shard in a new epoch may be a copy from before a setback, and then has the undone sequences again.

    For example, its channel ends with the undone 4, and lacks the new 4. Unless it is told, it takes the new 5 at once,
    and the repair sends the new 4 behind that. The worker tells it too, but only in its next round.
    """

    def __init__(self, redis: Servers, settings: Settings) -> None:
        self._shards = SetbackShards(redis, settings.sequence_ttl)
        self._prefix = settings.key_prefix

    def note_setbacks(self, stream_keys: Iterable[str], timeline: Timeline | None) -> None:
        """Asks Redis only for streams that have had a setback lately. Raises ``BrokerUnavailableError``."""
        if timeline is None:
            return
        streams = {key: logical_stream(key) for key in stream_keys if prefix_of(key) == self._prefix}
        self._shards.open({key: timeline.setbacks[name] for key, name in streams.items() if name in timeline.setbacks})
