"""One channel of a player's connection."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Any

import centrifuge

from zzol_relay.loadtest.game.log import Membership, Segment
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.sdk import PlayerError

_MAX_INBOX_EVENTS = 1000
"""Maximum number of events buffered for ``wait_for``. The oldest are dropped first."""


class Channel:
    """Logs a player's events for the verifier, and buffers their types and data in ``inbox`` for ``wait_for``."""

    def __init__(self, shared: Shared, player: str, name: str) -> None:
        self.name = name
        self.membership = Membership(player, before_load=not shared.load_has_begun)
        self.inbox: deque[tuple[str | None, Any]] = deque(maxlen=_MAX_INBOX_EVENTS)
        self.was_disconnected = False
        """Whether the player was disconnected since the inbox was last cleared."""
        self.was_dropped = False
        """Whether the player recovered from a simulated disconnect since then, which ``was_disconnected`` excludes."""
        self.snapshot: Any = None
        """The snapshot of the first subscription."""
        self.reloads = 0
        """How many times recovery failed and the player was told to reload its state."""
        self.is_server_side = False
        """Whether the server created this subscription."""
        self.refusal: PlayerError | None = None
        self.recovery_task: asyncio.Task[Any] | None = None
        """The SDK task that handled the last subscribe reply, if that reply was a successful recovery."""
        self._epoch = ""
        self._shared = shared
        self._log = shared.logs[name]
        self._log.memberships.append(self.membership)

    def clear_inbox(self) -> None:
        self.inbox.clear()
        self.was_dropped = False
        self.was_disconnected = self.membership.state != "inside"

    def mark_disconnected(self) -> None:
        if self.membership.state == "inside":
            self.membership.state = "away"
            self.was_disconnected = True

    def begin_segment(
        self, position: centrifuge.StreamPosition | None, snapshot: Any, *, recovered: bool, requested_at: float
    ) -> None:
        position = position or centrifuge.StreamPosition(offset=0, epoch="")
        segment = Segment("entered", position.offset, has_snapshot=snapshot is not None, subscribed_at=time.monotonic())
        segment.requested_at = requested_at
        if self.membership.segments:
            segment.began = "recovered" if recovered else "reloaded"
            self.reloads += not recovered
        else:
            self.snapshot = snapshot
            self.membership.surely_inside_at = time.monotonic() + self._shared.patience
        self._epoch = position.epoch
        self._log.durable = position.epoch.startswith("db-")
        self.membership.segments.append(segment)
        self.membership.state = "inside"

    def receive(self, publication: centrifuge.Publication, data: Any, *, is_recovered: bool = False) -> None:
        tags = publication.tags or {}
        counts = self._shared.meter.counts
        counts["delivered"] += 1
        self._log.has_delivered = True
        if "id" in tags:
            sequence = int(tags["sequence"]) if "sequence" in tags else None
            event = self._log.event(tags["id"], tags.get("type", ""), sequence)
            segment = self.membership.segments[-1]
            if not event.offset:
                event.offset = publication.offset
                event.epoch = self._epoch
            elif event.epoch != self._epoch:
                segment.other_offsets.setdefault(event, publication.offset)
            segment.events.append(event)
            segment.recovered += is_recovered
        else:
            counts["messages"] += 1
        self.inbox.append((tags.get("type"), data))
