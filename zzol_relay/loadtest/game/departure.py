"""Decide when the players of a room that has stopped early may disconnect. This module does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from zzol_relay.loadtest.game.log import ChannelLog, Membership
from zzol_relay.loadtest.game.verifier import Verifier
from zzol_relay.loadtest.sql.recorded import PublishedRow


class Departure:
    """A stopped room's departure from one channel.

    Only the events known at construction are due, so that the players can leave a game that never goes idle.
    """

    def __init__(
        self, channel: str, log: ChannelLog, memberships: Sequence[Membership], rows: Sequence[PublishedRow]
    ) -> None:
        self._channel = channel
        self._log = log
        self._memberships = memberships
        self._rows = rows
        self._due = frozenset(log.events).union(row.id for row in rows)

    def is_complete(self, visible_types: Collection[str] | None) -> bool:
        """Return whether the players have all due events of these types. None stands for every type."""
        if visible_types is None:
            visible_types = {row.type for row in self._rows}
        # Work on a copy, because the verifier adds the outbox rows to the log, where they would pass for received.
        events = {id_: event for id_, event in self._log.events.items() if id_ in self._due}
        log = dataclasses.replace(self._log, events=events)
        verifier = Verifier(self._channel, log, self._rows, visible_types)
        return not any(verifier.is_waiting(membership) for membership in self._memberships)

    def record(self) -> None:
        """Keep the due events for the final verification, so that leaving excuses none of them."""
        for membership in self._memberships:
            membership.due_at_departure = self._due
