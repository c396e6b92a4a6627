"""One channel of a player's connection."""

from __future__ import annotations

import time
from collections import deque
from typing import Any

import centrifuge

from zzol_relay.loadtest.game.log import Stay, Stretch
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.sdk import Trouble

_INBOX = 1000
"""Events that are kept for ``wait_for``. Beyond that, the oldest go."""


class Channel:
    """Logs what the player receives for the verifier, and buffers types and data in ``inbox`` for ``wait_for``."""

    def __init__(self, shared: Shared, player: str, name: str) -> None:
        self.name = name
        self.stay = Stay(player, before_load=not shared.load_has_begun)
        self.inbox: deque[tuple[str | None, Any]] = deque(maxlen=_INBOX)
        self.was_away = False
        """Whether the player was disconnected since the inbox was last cleared."""
        self.snapshot: Any = None
        """The snapshot of the first subscription."""
        self.reloads = 0
        """How often the player was told to load its state again."""
        self.is_the_servers = False
        """The server has subscribed the player."""
        self.refusal: Trouble | None = None
        self._shared = shared
        self._log = shared.logs[name]
        self._log.stays.append(self.stay)

    def forget(self) -> None:
        self.inbox.clear()
        self.was_away = self.stay.state != "inside"

    def went_away(self) -> None:
        if self.stay.state == "inside":
            self.stay.state = "away"
            self.was_away = True

    def begin_stretch(self, position: centrifuge.StreamPosition | None, snapshot: Any, *, recovered: bool) -> None:
        position = position or centrifuge.StreamPosition(offset=0, epoch="")
        stretch = Stretch("entered", position.offset, has_snapshot=snapshot is not None)
        if self.stay.stretches:
            stretch.began = "recovered" if recovered else "told"
            self.reloads += not recovered
        else:
            self.snapshot = snapshot
            self.stay.surely_inside_at = time.monotonic() + self._shared.patience
        self._log.durable = position.epoch.startswith("db-")
        self.stay.stretches.append(stretch)
        self.stay.state = "inside"

    def receive(self, publication: centrifuge.Publication, data: Any) -> None:
        tags = publication.tags or {}
        counts = self._shared.meter.counts
        counts["delivered"] += 1
        self._log.has_delivered = True
        if "id" in tags:
            sequence = int(tags["sequence"]) if "sequence" in tags else None
            event = self._log.event(tags["id"], tags.get("type", ""), sequence)
            event.offset = event.offset or publication.offset
            self.stay.stretches[-1].events.append(event)
        else:
            counts["messages"] += 1
        self.inbox.append((tags.get("type"), data))
