"""Compares the end of a schedule with the promises of the README.

Each check looks at single events. A broken promise is excused only if the manual names the case for that event. Each
``Excuse`` has the page and the words, and a test makes sure that they are there.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum

from loadtest.schedules.ledger import Recorded
from loadtest.schedules.process import Subscriber
from loadtest.schedules.servers import Entry
from loadtest.schedules.steps import Script, Wait
from loadtest.schedules.world import World

_LATE_SEND = 60
_DEDUP_WINDOW = 600
_REPAIR = 120
"""Seconds after the last fault in which a worker has taken over, and has repaired what it can."""


class Excuse(Enum):
    PAST_RETENTION = ("guarantees.md", "the events within its retention, and those that a consumer has not handled")
    REFUSED = ("guarantees.md", "After `max_attempts`, the event becomes a")
    CRASHES = ("guarantees.md", "So does an event that crashes its worker each time")
    CLEANED_UP = ("guarantees.md", "The cleanup has deleted the events from the database")
    CANNOT_TELL = ("guarantees.md", "the worker cannot always tell whether the cleanup has deleted lost events")
    NO_KEY = ("guarantees.md", "The reader recognises the repeat only if its channel has a key")
    FORGOTTEN = ("guarantees.md", "is added a second time if that Redis has forgotten it")
    MARKING_LOST = ("failovers.md", "and the worker sends it before it has noticed the restore")
    TRIMMED_UNREAD = ("api/relay.md", "if they were trimmed first")
    GONE_BEFORE_SCAN = ("failovers.md", "Redis has trimmed or lost it before the worker looked")
    SENT_LATE = ("failovers.md", "a frozen process sends it over a minute after the failover")
    UNKNOWN_SERVER = ("failovers.md", "before any process had told Redis of it")
    LOOKS_DELETED = ("failovers.md", "the restore loses only the last five seconds")
    RECORDED_AGAIN = ("failovers.md", "An undone event that is recorded again with its id")
    TRIMMED_AND_SENT_AGAIN = ("guarantees.md", "deleted for its age, can come again behind newer ones")
    GIVEN_UP = ("failovers.md", "If 3 was past its retention, the relay has not waited for it")
    SLIPPED_IN = ("failovers.md", "Rarely, a new 6 follows the old 5")

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


@dataclasses.dataclass(frozen=True)
class Finding:
    """A promise that does not hold for the event with this ``number``, or for none in particular."""

    kind: str
    number: int | None = None
    excuse: Excuse | None = None
    detail: str = ""

    def __str__(self) -> str:
        event = "" if self.number is None else f": event {self.number}"
        detail = f": {self.detail}" if self.detail else ""
        return f"{self.kind}{event}{detail}"


@dataclasses.dataclass(frozen=True)
class _Row:
    number: int
    status: str
    entry_ids: str
    """Its entry, and those that Redis has lost, with spaces between them."""
    error: str | None


class Verdict:
    """Reads the present state of the world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._events = world.ledger.events
        self._alive = world.ledger.alive()
        self._has_gone_back = bool(world.ledger.setbacks)
        self._redis = world.servers.redises[world.schedule.ends_on]
        self._history = self._redis.history
        self._ever = [entry for redis in world.servers.redises for entry in redis.ever]
        read = world.servers.database.rows
        entry_ids = "CONCAT_WS(' ', stream_entry_id, former_entry_ids)"
        rows = read(f"SELECT payload, status, {entry_ids}, last_error FROM zzol_outbox_event ORDER BY id")
        self._rows = {int(payload): _Row(int(payload), *rest) for payload, *rest in rows}
        listed = read("SELECT payload, entry_id, status FROM zzol_outbox_undone ORDER BY id")
        self._listed = {(int(payload), entry_id): status for payload, entry_id, status in listed}
        self._alerts = [why for (why,) in read("SELECT lost_why FROM zzol_relay_shard WHERE lost_since IS NOT NULL")]
        self._effects = [number for (number,) in read("SELECT number FROM effect ORDER BY id")]
        self._valid = [entry for entry in self._history if (entry.number, entry.id) not in self._listed]

    def findings(self) -> list[Finding]:
        """The excused ones too."""
        found = [*self._of_rows(), *self._of_stream(), *self._of_undone_events(), *self._of_trimming()]
        if self._world.schedule.readers:
            found += self._of_consumer()
        for subscriber in self._world.subscribers:
            found += self._of_subscription(subscriber)
        return found

    def __str__(self) -> str:
        def entry_text(entry: Entry) -> str:
            listed = self._listed.get((entry.number, entry.id), "").lower()
            return " ".join(filter(None, (str(entry.number), "trimmed" * entry.is_trimmed, listed)))

        def event_text(event: Recorded) -> str:
            fate = "" if event.is_alive else " undone" if event.was_committed else " rolled back"
            return f"{event.number} in {event.channel}{fate}"

        lines = {
            "events": map(event_text, self._events),
            "stream": map(entry_text, self._history),
            "rows": (f"{row.number} {row.status.lower()}" for row in self._rows.values()),
            "consumer": map(str, self._effects),
            "subscriptions": (str(each.numbers) for each in self._world.subscribers),
        }
        return "\n".join(f"{name}: {', '.join(values)}" for name, values in lines.items())

    # The outbox and the stream

    def _of_rows(self) -> Iterator[Finding]:
        for why in self._alerts:
            excuse = self._why_too_old() if "older than the outbox keeps" in why else None
            yield Finding("left to the operator", excuse=excuse, detail=why)
        for row in self._rows.values():
            own_entries = {entry.id for entry in self._ever if entry.number == row.number}
            if row.status in ("PENDING", "IN_PROGRESS"):
                yield Finding("stuck", row.number)
            elif row.status == "DEAD_LETTER":
                yield Finding("dead letter", row.number, self._why_dead(row), row.error or "")
            if not own_entries.issuperset(row.entry_ids.split()):
                yield Finding("marked, but not sent", row.number)

    def _of_stream(self) -> Iterator[Finding]:
        for entry in self._ever:
            if not self._events[entry.number].was_committed:
                yield Finding("sent, but rolled back", entry.number)
        numbers = [entry.number for entry in self._valid]
        for event in self._missing(numbers):
            yield Finding("lost", event.number, self._why_lost(event))
        for event in self._repeated(numbers):
            excuse = self._why_sent_again(event) or self._why_forgotten(event)
            yield Finding("twice in the stream", event.number, excuse)
        for event in self._overtaken(numbers):
            yield Finding("out of order in the stream", event.number, self._why_overtaken(event))

    def _of_trimming(self) -> Iterator[Finding]:
        """A script must leave nothing behind."""
        schedule = self._world.schedule
        expected = "0" if schedule.readers else str(schedule.retention * 1000)
        for shard in self._redis.client.keys("*:shard"):
            found = self._redis.client.hget(shard, "retention_ms")
            if found not in (None, expected):
                yield Finding("another retention in Redis", detail=f"{found} ms")

    def _of_undone_events(self) -> Iterator[Finding]:
        for entry in self._valid:
            event = self._events[entry.number]
            if event.undone_at is not None:
                yield Finding("undone, but not listed", event.number, self._why_not_listed(event))
        for (number, _), status in self._listed.items():
            event = self._events[number]
            if status == "UNDONE" and event.is_alive:
                yield Finding("listed, but not undone", number, self._why_recorded_again(event))

    # Readers

    def _of_consumer(self) -> Iterator[Finding]:
        for event in self._missing(self._effects):
            yield Finding("not consumed", event.number)
        for event in self._repeated(self._effects):
            yield Finding("consumed twice", event.number)
        for event in self._overtaken(self._effects):
            yield Finding("consumed out of order", event.number, self._why_overtaken(event))
        for number in self._effects:
            event = self._events[number]
            if not event.is_alive:
                yield Finding("consumed, but undone", number, self._why_not_listed(event))

    def _of_subscription(self, subscriber: Subscriber) -> Iterator[Finding]:
        if any(process.subscriber is subscriber for process in self._world.processes.values()):
            for event in self._missing(subscriber.numbers):
                if event.number > subscriber.began_behind:
                    is_known_gap = subscriber.was_told_of_trimming and self._was_trimmed(event)
                    excuse = Excuse.TRIMMED_UNREAD if is_known_gap else self._why_lost(event)
                    yield Finding("missed by a subscription", event.number, excuse)
        for event in self._repeated(subscriber.numbers):
            was_added_again = len(self._entries_of(event)) > 1
            excuse = Excuse.NO_KEY if was_added_again and not event.has_key else self._why_recorded_again(event)
            yield Finding("twice in a subscription", event.number, excuse)
        for event in self._overtaken(subscriber.numbers):
            excuse = Excuse.SLIPPED_IN if self._slipped_behind(event) else self._why_overtaken(event)
            yield Finding("out of order in a subscription", event.number, excuse)

    # What a reader has got wrong, of the events that are alive

    def _missing(self, numbers: Iterable[int]) -> list[Recorded]:
        """A dead letter has a finding of its own."""
        dead = {row.number for row in self._rows.values() if row.status == "DEAD_LETTER"}
        accounted_for = dead.union(numbers)
        return [event for event in self._alive if event.number not in accounted_for]

    def _repeated(self, numbers: Iterable[int]) -> list[Recorded]:
        counts = Counter(numbers)
        return [event for event in self._alive if counts[event.number] > 1]

    def _overtaken(self, numbers: Iterable[int]) -> Iterator[Recorded]:
        """A scheduled event gets its place when it is due, so its number says nothing of that."""
        highest: dict[str, int] = {}
        for number in dict.fromkeys(numbers):
            event = self._events[number]
            if event.is_alive and event.has_key and not event.is_scheduled:
                if number < highest.get(event.channel, 0):
                    yield event
                highest[event.channel] = max(number, highest.get(event.channel, 0))

    # Excuses

    def _why_too_old(self) -> Excuse | None:
        if any(event.number not in self._rows for event in self._alive):
            return Excuse.CLEANED_UP
        schedule = self._world.schedule
        without_worker = sum(step.seconds for step in schedule.steps if isinstance(step, Wait))
        # The database keeps events twice as long as the stream.
        was_raised = any(isinstance(step, Script) and step.asks_for == "endless retentions" for step in schedule.steps)
        needs_old_events = schedule.readers or (was_raised and without_worker > 2 * schedule.retention)
        return Excuse.CANNOT_TELL if needs_old_events and without_worker > schedule.retention else None

    def _why_dead(self, row: _Row) -> Excuse | None:
        if self._events[row.number].has_poison:
            return Excuse.REFUSED
        return Excuse.CRASHES if "its poller died" in (row.error or "") else None

    def _why_lost(self, event: Recorded) -> Excuse | None:
        """That the consumer has got it is checked without any excuse."""
        expired = self._world.faults_ended_at - self._world.schedule.retention
        entries = self._entries_of(event)
        is_past_retention = bool(entries) and all(entry.added_at < expired for entry in entries)
        return Excuse.PAST_RETENTION if is_past_retention else None

    def _why_sent_again(self, event: Recorded) -> Excuse | None:
        if self._has_gone_back and self._was_trimmed(event):
            return Excuse.TRIMMED_AND_SENT_AGAIN
        return self._why_recorded_again(event)

    def _why_forgotten(self, event: Recorded) -> Excuse | None:
        """The event was repaired in between, so it has had a third entry. Or the database has lost its marking."""
        first, *_, last = (entry for entry in self._valid if entry.number == event.number)
        was_repaired = any(entry not in self._history for entry in self._entries_of(event))
        id_is_forgotten = last.added_at - first.added_at > _DEDUP_WINDOW
        setbacks = [at for at in self._world.ledger.setbacks if at < last.added_at]
        went_back_between = any(first.added_at < at for at in setbacks)
        lacks_sequence = not event.has_key or len(setbacks) > 1
        if id_is_forgotten and went_back_between and lacks_sequence:
            return Excuse.MARKING_LOST
        sequence_is_forgotten = self._has_gone_back or not event.has_key
        return Excuse.FORGOTTEN if was_repaired and id_is_forgotten and sequence_is_forgotten else None

    def _why_overtaken(self, event: Recorded) -> Excuse | None:
        if any(map(self._was_gone_before_scan, self._slipped_behind(event))):
            return Excuse.SLIPPED_IN
        of_channel = (entry for entry in self._history if self._events[entry.number].channel == event.channel)
        if any(self._is_of_unknown_server(entry) for entry in of_channel if entry.number > event.number):
            return Excuse.UNKNOWN_SERVER
        return self._why_sent_again(event) or self._why_given_up(event)

    def _why_given_up(self, event: Recorded) -> Excuse | None:
        """Redis had lost it, and it expired. Then the database went back to where it was unsent."""
        first, *others = sorted(self._entries_of(event), key=lambda entry: entry.added_at)
        expired_at = first.added_at + self._world.schedule.retention
        setbacks = [at for at in self._world.ledger.setbacks if at > expired_at]
        came_again = any(at < entry.added_at for at in setbacks for entry in others)
        return Excuse.GIVEN_UP if came_again and first not in self._history else None

    def _why_recorded_again(self, event: Recorded) -> Excuse | None:
        return Excuse.RECORDED_AGAIN if event.is_scheduled and self._has_gone_back else None

    def _why_not_listed(self, event: Recorded) -> Excuse | None:
        if event.undone_at is None:
            return None
        entries = self._entries_of(event)
        if any(map(self._was_gone_before_scan, entries)):
            return Excuse.GONE_BEFORE_SCAN
        late = [entry for entry in entries if entry.added_at > event.undone_at + _LATE_SEND]
        if late and not any(map(self._is_soon_followed, late)):
            return Excuse.SENT_LATE
        if any(map(self._is_of_unknown_server, entries)):
            return Excuse.UNKNOWN_SERVER
        return Excuse.LOOKS_DELETED if event.looks_deleted else None

    def _was_gone_before_scan(self, entry: Entry) -> bool:
        looked_by = self._world.faults_ended_at + _REPAIR
        return entry.was_lost or (entry.is_trimmed and entry.last_seen_at < looked_by)

    def _is_of_unknown_server(self, entry: Entry) -> bool:
        """Only a fault of Redis explains that."""
        has_failed_twice = len(self._world.ledger.setbacks) > 1
        is_unknown = entry in self._history and not self._redis.knows_origin(entry)
        return has_failed_twice and self._redis.has_failed and is_unknown

    def _is_soon_followed(self, late: Entry) -> bool:
        """Whether a new event has got the sequence of this entry."""
        channel = self._events[late.number].channel
        return any(
            late.sequence is not None and entry.sequence == late.sequence and entry.added_at < late.added_at + _REPAIR
            for entry in self._history
            if late in entry.earlier and self._events[entry.number].channel == channel
        )

    def _slipped_behind(self, overtaken: Recorded) -> list[Entry]:
        """The undone entries that later events of the channel have followed, as a new 6 and 7 follow the old 5."""
        found = []
        for entry in self._ever:
            event = self._events[entry.number]
            if event.channel != overtaken.channel or not event.is_alive or event.number <= overtaken.number:
                continue
            before = [each for each in entry.earlier if self._events[each.number].channel == event.channel]
            while before and not self._may_be_undone(before[-1]) and self._is_early(before[-1]):
                before.pop()
            if before and self._may_be_undone(before[-1]):
                found.append(before[-1])
        return found

    def _is_early(self, entry: Entry) -> bool:
        """Whether it came before an earlier event of its channel."""
        channel = self._events[entry.number].channel
        sent = {each.number for each in entry.earlier}
        earlier_events = (event for event in self._alive if event.channel == channel and event.number < entry.number)
        return any(event.number not in sent for event in earlier_events)

    def _may_be_undone(self, entry: Entry) -> bool:
        """Also that of a scheduled event, which the database may have recorded again."""
        event = self._events[entry.number]
        return event.undone_at is not None or self._why_recorded_again(event) is not None

    def _was_trimmed(self, event: Recorded) -> bool:
        return any(entry.is_trimmed for entry in self._entries_of(event))

    def _entries_of(self, event: Recorded) -> list[Entry]:
        return [entry for entry in self._ever if entry.number == event.number]
