"""Measure verification coverage: how many of each reader's events were verified ("judged") or excused.

See ``__init__.py`` for the terms.

Excuses
-------

In this list, *streams* means the checks of what Redis holds: the verdict's ``outbox`` and ``direct`` rows. A *Redis
move* means either ``move-redis`` or ``wrong-redis-deploy``.

The excuses, each with what it applies to and what it allows:

- ``lost by Redis`` (direct events, except at clients): An event is missing because Redis lost it before it was read.
- ``on the other Redis`` (direct events): An event is missing or reordered because two Redis servers were in use at
  once, during a failover or a Redis move.
- ``repeated by its sender`` (direct events, except at the consumer): A sender's retry creates a duplicate despite
  ``once=True``, because Redis lost its record of the first attempt. Each data loss allows one duplicate.
- ``back with an older copy`` (direct events): A lost event arrives late because Redis was restored from a backup that
  contained it.
- ``handling lost`` (direct events at the consumer): A setback erased the handler's writes, and the event can't be
  handled again because Redis no longer has it.
- ``trimmed`` (streams): An entry is missing because it's older than the retention period.
- ``told to load again`` (clients): A client misses events and then reloads its room. It must receive no later event
  before that reload.
- ``not recovered on a durable stream`` (direct events at durable clients): A direct event is missing, because durable
  streams recover only recorded events. Those that arrive must still be unique and in order.
- ``undone`` (all but the consumer): A reader receives an undone event, subject to the requirements in
  ``undone_verdict.py``.
- ``slipped in`` (all): After a setback, a new event arrives ahead of its predecessors, like event 6 in the example
  below.
- ``recorded again`` (the subscription): A scheduled event arrives again, because a setback returned it to the schedule
  after it was sent.
- ``trimmed and sent again`` (streams, consumer, projection): After a setback, the relay resends an event that had
  already expired from Redis, so it arrives after newer events.
- ``sending forgotten`` (ordinary clients): A client receives an event again after reloading, because neither Redis nor
  the database remembers that it was sent.
- ``gone before the relay looked`` (the list of undone events): An undone event isn't listed, because Redis lost or
  trimmed it before reconciliation.
- ``older than the subscription`` (the subscription): An event is missing because the old Redis lost it before a Redis
  move, and it was resent only to the new Redis.
- ``left behind in a move`` (the projection): A projection that is rebuilt after a Redis move lacks an old event. Only
  events first published within the retention period are resent to the new Redis.

The test can't always observe which entries Redis lost. It assumes that an entry may be gone if the timing of a fault
allows it, unless there's evidence to the contrary.

Conditions after Redis faults
-----------------------------

``lost by Redis`` doesn't apply if any of these shows that the reader could have received the event:

- The event was still in Redis after the fault, or was in the backup that Redis restored.
- The reader received a later event in the same channel that was also sent before the fault. A recorded event
  doesn't count if a consumer or webhook may have fetched it from the outbox.
- The consumer or webhook had acknowledged the event, or the subscription had read past it in its shard.

If the subscription misses an event, its ``on_loss`` callback must be called for that shard before the channel's next
event arrives.

``on the other Redis`` has the same conditions for a missing event, except that ``on_loss`` may be called later. In
addition:

- A client must receive the event if it was on the Redis server that its hub was reading. The test also assumes this if
  another client received the event in the same epoch, since both were then reading the same server.
- Two events may arrive in either order only if the test never saw them in a stream together. Otherwise, the stream's
  order applies.
- The exception is a recorded event that a consumer, task or webhook fetched from the outbox while a deploy had it on
  another Redis. The overtaking call must be made during the deploy, and the reader must have received no later direct
  event of the channel from the late one's Redis. If the caller's process ran a task for any direct events then, they
  must be from the other Redis. Otherwise, the reader must have received one from there between the two events.

``trimmed`` requires the channel's older entries to be gone too, because trimming deletes the oldest first. This
condition is waived if Redis also lost data.

``sending forgotten`` takes two faults. Redis must have lost the event's first entry. The outbox row must also look
unpublished, either because a setback reverted it or because the publisher was killed before updating it. If the
loss is a deploy, it is enough that a live poller's claim expired between the two entries.

``older than the subscription`` arises because each Redis server has its own subscription during a move. The old
subscription can't see the resent event, and the new one skips events that were first sent before it started. The old
subscription must have had its ``on_loss`` called, and must not have read past the event.

Conditions after a setback
--------------------------

Suppose that a channel's events 1 to 5 are published, and the database is then restored to just after event 3. Events 4
and 5 are undone, but Redis still has them, and the database gives their sequence numbers to the next two events. The
relay must *reconcile* Redis with the database: it compares the two and adds the old 4 and 5 to its list of undone
events.

Until then, Redis expects number 6, so it can accept a new event 6 before the new 4 and 5. That event has *slipped in*.
The relay normally resends it in the right order, and lists the early entry as *replaced*.

``undone`` has a condition for each reader that received the old 4:

- The subscription's ``on_loss`` must be called before the new 4 arrives. A later call is enough if Redis may have lost
  the old 4 before reconciliation, because the relay may never have found it.
- A projection must not apply the same event twice if it's recorded again, even under another sequence number.
- A client must reload before it receives the new 4. However, if Redis also lost data, it may have forgotten that the
  number was used. An ordinary client may then receive the new 4 first and reload afterward.

``slipped in`` applies only until Redis accepts the new 4, because Redis follows the new numbering from then on. If
event 6 slips in before that and is resent, it has two entries:

- Subscriptions and projections may accept either entry or both.
- A client that received the early entry must reload.
- The consumer and webhook must use the resent entry. They may use the early one only if Redis may have lost the old 5
  before reconciliation, because the relay then can't tell that 6 was early.

``handling lost`` doesn't apply if Redis kept the event to the end of the run, because the consumer could have handled
it again. It also covers only missing events. If a later Redis fault brings the event back and it's handled late, the
excuse is ``back with an older copy``.

``gone before the relay looked`` doesn't apply if the entry turns out to have stayed in Redis, where the relay should
have found it.

When a durable client may reload
--------------------------------

A durable client may reload its room only after a setback, or once for each restart or failover of the database if Redis
lost data between the same two rounds of a worker (see ``rounds.py``). From the first setback until all are reconciled,
it may reload any number of times, because the hubs and the database can disagree about its position.

Once the client has loaded its room after reconciliation and subscribed from that position, another reload needs one of
these reasons:

- The client hasn't yet passed the highest undone sequence number (5 in the example). An undone entry may therefore have
  put the client or its hub ahead of the database.
- The stream has a new epoch, which invalidates the client's position. The verdict counts such reloads:
  - One is always allowed, because the hub or backend may have read the position before reconciliation and delivered it
    late.
  - One more is allowed if the relay detects a setback again, as it can when Redis is restored from a backup.
  - One more is allowed if the operator runs ``database-restored``.
  - One more is allowed for each such restart or failover, because the relay can't tell it from a restore.

Some clients fetch their position through the SDK's ``get_state`` callback. The test can't see their epochs, so it only
checks how often they reload.

Coverage
--------

On a busy machine, the consumer lags, so Redis faults erase many direct events before it reads them. Most of its judged
direct events then come from the recovery phase.

The test suite checks the verdict itself by removing, swapping and repeating events in data from real runs. The verdict
must detect 95% of each kind of error at each reader. Each excuse is also tested against a similar error that it must
not cover.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from loadtest.chaos.facts import Finding
from loadtest.chaos.shared import MIN_UNDONE_EVENTS
from loadtest.harness.excuses import CHAOS_EXCUSES, Excuse

__all__ = ["Account", "Case", "Remark", "Topic", "count", "coverage_gaps", "uses"]

Topic = tuple[str, Literal["recorded", "direct"]]
"""A delivery path (a row of the verdict), and a kind of event."""

_MIN_VERIFIED_EVENTS = 20
_MIN_VERIFIED_SHARES = {
    "consumer": 0.5,
    "webhook": 0.5,
    "task": 0.5,
    "callback": 0.5,
    "subscription": 0.5,
    "projection": 0.5,
    "durable_client": 0.25,
    "ordinary_client": 0.25,
}
"""The minimum share of each reader's events to verify. It is lower for clients, which go offline on purpose."""


class Case(NamedTuple):
    """A coverage record for one event at one reader.

    If there is no excuse, the event was verified, meaning that the verdict would have noticed its absence.
    """

    path: str
    who: str
    event_id: str
    excuse: Excuse | None = None


Remark = Finding | Case


@dataclasses.dataclass(frozen=True, slots=True)
class Account:
    """The verified and excused counts for one topic. An event counts once for each client or process."""

    judged: int = 0
    excused: Mapping[Excuse, int] = dataclasses.field(default_factory=dict)


def count(cases: Iterable[Case], direct: Collection[str]) -> dict[Topic, Account]:
    """Count the cases by topic.

    ``direct`` has the IDs of the direct events. An excused event doesn't also count as verified.
    """
    excuses: dict[Topic, dict[tuple[str, str], Excuse | None]] = collections.defaultdict(dict)
    for case in cases:
        of_topic = excuses[case.path, "direct" if case.event_id in direct else "recorded"]
        of_topic[case.who, case.event_id] = of_topic.get((case.who, case.event_id)) or case.excuse

    accounts = {}
    for topic, of_topic in excuses.items():
        excused = collections.Counter(excuse for excuse in of_topic.values() if excuse)
        accounts[topic] = Account(judged=len(of_topic) - excused.total(), excused=dict(excused.most_common()))
    return accounts


def uses(accounts: Mapping[Topic, Account]) -> dict[Excuse, int]:
    """Return how many events each excuse covered across all readers, including excuses that were never used."""
    return {excuse: sum(account.excused.get(excuse, 0) for account in accounts.values()) for excuse in CHAOS_EXCUSES}


def coverage_gaps(
    accounts: Mapping[Topic, Account], expected: Iterable[Topic], margin: float = 0.0
) -> Iterator[Finding]:
    """Yield a finding for each ``expected`` topic in which too few events were verified.

    ``margin`` is added to the share of events that must be verified.
    """
    for path, events in expected:
        account = accounts.get((path, events), Account())
        excused = sum(account.excused.values())
        minimum = MIN_UNDONE_EVENTS if path == "undone" else _MIN_VERIFIED_EVENTS
        if path in _MIN_VERIFIED_SHARES:
            share = _MIN_VERIFIED_SHARES[path] + margin
            minimum = max(minimum, round(share * (account.judged + excused)))
        if account.judged < minimum:
            about = f"the run has judged too little: {account.judged} {events} events instead of {minimum}"
            yield Finding(path, "unjudged", "", f"{about}, and has excused {excused}")
