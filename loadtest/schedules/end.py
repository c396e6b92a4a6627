"""The final state of a schedule, which the verdict checks: its history, and the data in the servers and readers.

An event is *undone* if the database lost its commit. A stream entry is *listed* if the relay has added it to the table
of undone events.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from loadtest.schedules.ledger import Ledger, LedgerEvent
from loadtest.schedules.process import Subscriber
from loadtest.schedules.servers import DeadLetter, Entry
from loadtest.schedules.steps import Schedule

if TYPE_CHECKING:
    from loadtest.schedules.world import World


@dataclasses.dataclass(frozen=True)
class Row:
    number: int
    status: str = "PUBLISHED"
    entry_ids: str = ""
    """The space-separated IDs of the row's current entry and any earlier entries that Redis lost."""
    error: str | None = None
    attempts: int = 0
    sequence: int | None = None


@dataclasses.dataclass(frozen=True)
class End:
    """The final state of a schedule.

    ``history`` holds the entries of the Redis that is in use at the end, including trimmed ones. ``all_entries``
    holds all entries that were ever in any Redis, including lost ones.
    """

    schedule: Schedule
    ledger: Ledger
    history: Sequence[Entry] = ()
    all_entries: Sequence[Entry] = ()
    rows: Mapping[int, Row] = dataclasses.field(default_factory=dict)
    listed: Mapping[tuple[int, str], str] = dataclasses.field(default_factory=dict)
    """The status of each row in the table of undone events, keyed by event number and entry ID."""
    alerts: Sequence[str] = ()
    effects: Sequence[int] = ()
    """The numbers of the events that the consumer has applied."""
    subscribers: Sequence[Subscriber] = ()
    faults_ended_at: float = 0.0
    redis_has_failed: bool = False
    known_origins: Collection[str] = ()
    """The database identities that a process has registered in Redis."""
    retentions_ms: Collection[str] = ()
    """The retention periods stored with the shards in Redis."""
    dead_letters: Sequence[DeadLetter] = ()

    @property
    def valid(self) -> list[Entry]:
        """The entries in ``history`` that aren't listed in the table of undone events."""
        return [entry for entry in self.history if (entry.number, entry.id) not in self.listed]

    def event_of(self, entry: Entry) -> LedgerEvent:
        return self.ledger.events[entry.number]

    def entries_of(self, event: LedgerEvent) -> list[Entry]:
        """Return the event's entries from every Redis, oldest first."""
        return sorted(
            (each for each in self.all_entries if each.number == event.number), key=lambda each: each.added_at
        )

    def is_before(self, first: LedgerEvent, second: LedgerEvent) -> bool:
        """Return whether ``first`` precedes ``second`` in their shared channel.

        Event numbers follow commit order, as do the due times of scheduled events, so two events of the same kind are
        compared by number. Comparing a scheduled event with an ordinary one requires their sequence numbers, because a
        scheduled event only takes its place in the channel when a worker records it.
        """
        if first.is_scheduled == second.is_scheduled:
            return first.number < second.number
        return 0 < self._sequence_of(first) < self._sequence_of(second)

    def _sequence_of(self, event: LedgerEvent) -> int:
        """Return the event's sequence number, or 0 if it has none yet."""
        if event.number in self.rows:
            return self.rows[event.number].sequence or 0
        return next((entry.sequence or 0 for entry in reversed(self.entries_of(event))), 0)

    def __str__(self) -> str:
        def entry_text(entry: Entry) -> str:
            listed = self.listed.get((entry.number, entry.id), "").lower()
            return " ".join(filter(None, (str(entry.number), "trimmed" * entry.is_trimmed, listed)))

        def event_text(event: LedgerEvent) -> str:
            fate = "" if event.is_alive else " undone" if event.was_committed else " rolled back"
            return f"{event.number} in {event.channel}{fate}"

        lines = {
            "events": map(event_text, self.ledger.events),
            "stream": map(entry_text, self.history),
            "rows": (f"{row.number} {row.status.lower()}" for row in self.rows.values()),
            "consumer": map(str, self.effects),
            "subscriptions": (str(each.numbers) for each in self.subscribers),
        }
        if self.dead_letters:
            lines["dead letters"] = (f"{each.number} {each.status.lower()}" for each in self.dead_letters)
        return "\n".join(f"{name}: {', '.join(values)}" for name, values in lines.items())


def end_of(world: World) -> End:
    """Collect the world's current state for the verdict."""
    redis = world.servers.redises[world.schedule.ends_on]
    read = world.servers.database.rows
    columns = "status, CONCAT_WS(' ', stream_entry_id, former_entry_ids), last_error, retry_count, sequence"
    rows = read(f"SELECT payload, {columns} FROM zzol_outbox_event ORDER BY id")
    listed = read("SELECT payload, entry_id, status FROM zzol_outbox_undone ORDER BY id")
    return End(
        schedule=world.schedule,
        ledger=world.ledger,
        history=redis.history,
        all_entries=[entry for each in world.servers.redises for entry in each.all_entries],
        rows={int(payload): Row(int(payload), *rest) for payload, *rest in rows},
        listed={(int(payload), entry_id): status for payload, entry_id, status in listed},
        alerts=[why for (why,) in read("SELECT lost_why FROM zzol_relay_shard WHERE lost_since IS NOT NULL")],
        effects=[number for (number,) in read("SELECT number FROM effect ORDER BY id")],
        subscribers=world.subscribers,
        faults_ended_at=world.faults_ended_at,
        redis_has_failed=redis.has_failed,
        known_origins=redis.known_origins(),
        retentions_ms=redis.retentions_ms(),
        dead_letters=world.servers.database.consumer_dead_letters(),
    )
