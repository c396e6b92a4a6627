"""Read the events that a game recorded during a load test. This module never writes, and doesn't read payloads."""

from __future__ import annotations

import dataclasses
import math
import uuid
from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import func, select

from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import UNPUBLISHED, Status

_MAX_CHANNELS_PER_QUERY = 500


class PublishedRow(NamedTuple):
    """A published outbox row. ``during_load`` is true if it was recorded after the channel's players had joined."""

    id: str
    type: str
    sequence: int
    during_load: bool


@dataclasses.dataclass(slots=True)
class OutboxRows:
    """The published events by channel, and the numbers of unpublished events and dead letters."""

    published: defaultdict[str, list[PublishedRow]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    waiting: int = 0
    dead: int = 0


class RecordedEvents:
    """Reads the outbox rows of one run.

    Create this before the first player joins. It marks the run's phases by row ID, so it doesn't depend on clocks.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._before_joins = self.last_id()
        self._before_load = self._before_joins
        self._at_end = self._before_joins
        self._before_load_in: dict[str, float] = {}

    def begin_load(self) -> None:
        self._before_load = self.last_id()

    def begin_load_in(self, channels: Collection[str]) -> None:
        """Mark the start of the load for channels that players joined during the ramp-up.

        If the query fails, none of these channels' rows count as ``during_load``.
        """
        self._before_load_in |= dict.fromkeys(channels, math.inf)
        self._before_load_in |= dict.fromkeys(channels, self.last_id())

    def end_load(self) -> None:
        self._at_end = self.last_id()

    def read(self, channels: Collection[str], *, until_id: int | None = None) -> OutboxRows:
        """Read the rows up to ``until_id``, which defaults to the last row at the end of the load."""
        until_id = self._at_end if until_id is None else until_id
        c = self._database.tables.outbox.c
        query = select(c.id, c.channel, c.event_id, c.event_type, c.sequence, c.status).where(
            c.id > self._before_joins, c.id <= until_id, c.sequence.is_not(None)
        )
        found = OutboxRows()
        for some in batched(sorted(channels), _MAX_CHANNELS_PER_QUERY):
            rows = self._database.read("loadtest", query.where(c.channel.in_(some)))
            for row_id, channel, event_id, type_, sequence, status in rows:
                if status == Status.PUBLISHED:
                    during_load = row_id > self._before_load_in.get(channel, self._before_load)
                    found.published[channel].append(
                        PublishedRow(str(uuid.UUID(bytes=event_id)), type_, sequence, during_load)
                    )
                found.waiting += status in UNPUBLISHED
                found.dead += status == Status.DEAD_LETTER
        return found

    def last_id(self) -> int:
        rows = self._database.read("loadtest", select(func.max(self._database.tables.outbox.c.id)))
        return int(rows[0][0] or 0)
