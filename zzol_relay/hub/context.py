"""The services that a hub needs from its relay, provided by ``app/realtime.py``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from typing import Protocol

from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.clock import Clock
from zzol_relay.base.telemetry import Observer
from zzol_relay.hub.commands.forwarding import PublishJson
from zzol_relay.hub.presence.visits import Visits
from zzol_relay.hub.private_data.per_user import OtherKeys
from zzol_relay.hub.private_data.private_fields import PrivateFields
from zzol_relay.hub.rooms.shard import ReadStoredEpoch
from zzol_relay.hub.sql.blocks import BlockStore
from zzol_relay.hub.sql.channel_log import ChannelLog


class LifecycleListener(Protocol):
    """Receives the state changes of one hub."""

    def on_start(self, has_blocks: Callable[[], bool]) -> None:
        """Called when the hub starts or restarts. Raise ``ConfigurationError`` to prevent it from starting.

        Any thread may call ``has_blocks``. Until it returns True, the hub refuses all clients.
        """

    def on_drain(self) -> None:
        """Called when a running hub begins to drain, possibly more than once."""

    def on_stop(self) -> None:
        """Called after the hub has stopped, even if its cleanup failed."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HubContext:
    """The relay's services for one hub."""

    relay_name: Callable[[], str]
    """Returns the relay's name, which changes in a forked process."""
    clock: Callable[[], Clock]
    observe: Observer
    supervisor: Supervisor
    forward: PublishJson
    read_stored_epoch: ReadStoredEpoch
    channel_log: ChannelLog
    durable_streams: Collection[str]
    """The hub's streams that this process declares as durable."""
    other_private_keys: OtherKeys
    private_fields: PrivateFields
    visits: Visits
    blocks: BlockStore
    lifecycle: LifecycleListener
