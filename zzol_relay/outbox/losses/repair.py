"""Decides what happens to events whose entries are missing: the poller sends them again, or the operator is alerted."""

from __future__ import annotations

import collections
import dataclasses
import functools
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.shard_state import EntryState, PublishedEntry, Witness, later
from zzol_relay.database.app.instances import InstanceStore
from zzol_relay.database.outbox.losses.repair import MissingEvent, RepairStore
from zzol_relay.settings import Settings
from zzol_relay.streams.keys import logical_stream
from zzol_relay.streams.outbox.verification import AT_ONCE, Memory, Verifier

__all__ = ["Repair", "ShardLoss"]

_ENVELOPE = 250
"""About so many bytes of an entry are not its data."""


@dataclasses.dataclass(slots=True)
class ShardLoss:
    """What one shard has lost, from the entry ``oldest`` to ``newest``.

    Events that were published from ``left_since`` on are left to the operator, if that is set.
    """

    oldest: str
    newest: str = ""
    sent_again: int = 0
    left_since: datetime | None = None
    why_left: str = ""


class Repair:
    """The repair of one loss. ``on_pending`` is called when rows wait for the poller."""

    def __init__(
        self,
        store: RepairStore,
        verifier: Verifier,
        instances: InstanceStore,
        settings: Settings,
        on_pending: Callable[[], None],
    ) -> None:
        self._store = store
        self._verifier = verifier
        self._instances = instances
        self._settings = settings
        self._on_pending = on_pending
        self._bytes: collections.Counter[str] = collections.Counter()
        self._losses: dict[str, ShardLoss] = {}

    def take(self, key: str, missing: Sequence[tuple[PublishedEntry, EntryState]], *, knows_shard: bool) -> None:
        """``missing`` are the next rows of a shard, each with what Redis says of its entry.

        ``knows_shard``: the database knows what the shard has to hold. Raises ``BrokerUnavailableError``.
        """
        may_be_trimmed = {row.id for row, state in missing if state is EntryState.TRIMMED_OR_LOST}
        events = self._store.describe([row for row, _ in missing])
        memories = self._verifier.remembered(key, [(event.event_id, event.channel) for event in events])
        remembered = {event.row.id for event, memory in zip(events, memories, strict=True) if _has_had(memory, event)}
        may_be_trimmed |= self._had_before(key, [event for event in events if event.row.id in remembered])
        not_lost = remembered & may_be_trimmed
        lost = [event for event in events if event.row.id not in not_lost]
        if not lost:
            return
        loss, stream = self._losses.setdefault(key, ShardLoss(lost[0].row.entry_id)), logical_stream(key)
        in_order = sorted((event.row.entry_id for event in lost), key=entry_order)
        loss.oldest, loss.newest = min(loss.oldest, in_order[0], key=entry_order), later(loss.newest, in_order[-1])
        self._bytes[stream] += sum(event.size + _ENVELOPE for event in lost)
        if loss.left_since is not None:
            return
        if self._settings.restore == "manual":
            loss.why_left = 'the setting restore is "manual"'
        elif self._earlier_release:
            # It lets new events overtake lost ones, and its readers would get events twice.
            loss.why_left = f"the process {self._earlier_release} runs an earlier release"
        elif not knows_shard:
            loss.why_left = "no worker had seen the stream before, so nobody knows what its consumers still need"
        elif self._bytes[stream] > self._settings.restore_bytes:
            loss.why_left = f"the stream {stream} lost more than restore_bytes ({self._settings.restore_bytes:,})"
        elif remembered - may_be_trimmed:
            loss.why_left = "entries were deleted by hand, or later events of their channels are in the stream"
        if loss.why_left:
            loss.left_since = min(event.row.cursor.at for event in lost)
        else:
            loss.sent_again += self._store.send_again(key, [event.row for event in lost])
            self._on_pending()

    def end(self, key: str) -> ShardLoss | None:
        """What the shard has lost since the last call; None if nothing."""
        return self._losses.pop(key, None)

    def rows_are_kept(self, key: str) -> timedelta:
        """How long the outbox keeps the published rows of a shard at least."""
        return timedelta(seconds=max(self._settings.retention, self._store.keep(logical_stream(key))))

    def _had_before(self, key: str, events: Sequence[MissingEvent]) -> set[int]:
        """The rows whose former entries the shard has, or has trimmed: it is a copy from before their repair."""
        former = [(event.row.id, Witness(entry_id, event.row.mark)) for event in events for entry_id in event.former]
        had = set()
        for some in (former[start : start + AT_ONCE] for start in range(0, len(former), AT_ONCE)):
            found = self._verifier.look_up({key: ("", [entry for _, entry in some])}).get(key)
            if found is None:
                raise BrokerUnavailableError(f"Redis does not say which entries {key} has")
            had |= {id_ for (id_, _), state in zip(some, found.states, strict=True) if state is not EntryState.ABSENT}
        return had

    @functools.cached_property
    def _earlier_release(self) -> str:
        running = (each for each in self._instances.all() if not each.is_silent(self._settings.heartbeat_interval))
        return next((each.name for each in running if not each.counters.get("repairs_losses")), "")


def _has_had(memory: Memory, event: MissingEvent) -> bool:
    """Whether Redis has had this entry or has gone past it. Then it would not take the event in order."""
    if memory.entry_id:
        # With another entry id, it was sent once more before its row was marked. The row has to learn that id.
        return memory.entry_id == event.row.entry_id
    # A replay stands behind later events in any case.
    return event.sequence is not None and not event.replays and event.sequence <= memory.last_sequence
