"""Inject setbacks: database failovers and restores that lose commits.

The test finds out what each setback lost by reading the database before and after it.

``--setbacks`` adds these faults. The last three are skipped with Sentinel or Cluster:

- ``mysql-lagging-failover``: Replication stops for up to 3 s. The primary is then killed, replaced by its replica, and
  rebuilt as the new replica.
- ``mysql-restore``: The database is restored from a dump up to 3 s old. Processes keep running but lose their
  connections.
- ``move-redis``: All processes are redeployed in two waves to use a new, empty Redis. The old Redis keeps running.
- ``stray-redis-process``: An extra producer and its worker briefly use Redis database ``/1`` instead of ``/0``. Their
  recorded events must still arrive.
- ``wrong-redis-deploy``: All processes except the subscriber are redeployed to use ``/1``. Once the relay publishes
  there, the deploy is rolled back.

A *Redis move* means either ``move-redis`` or ``wrong-redis-deploy``. The latter is skipped when the retention period is
5 s, because events would expire before the rollback could bring them back.

The primary and replica also swap roles without losing commits. Because pauses and shard counts are stored in the
database, a setback can revert them, so the operator repeats its resume and reshard commands. If Redis lost entries
before reconciliation, the relay may have no way to detect the setback. Only then does the operator run ``zzol-relay
database-restored``, as the manual advises.

The relay can list an undone event only while Redis still has it. To make sure that there's a list to check, the first
setback waits until there are published events to undo, and faults that lose Redis data wait until that setback is
reconciled. The durable stream also keeps its entries for an hour, regardless of the seed.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.pool import NullPool

from loadtest.chaos.evidence import read_handled, read_listed, read_rows
from loadtest.chaos.facts import Listed, Row, Setback, settled_at
from loadtest.chaos.rounds import Rounds
from loadtest.chaos.shared import DURABLE, MIN_UNDONE_EVENTS
from loadtest.harness import dumps
from loadtest.harness.replication import ReplicatedDatabase
from loadtest.harness.waiting import wait_until
from zzol_relay.embedded import DatabaseServer

__all__ = ["DatabaseSetbacks"]

_SENT_SINCE = text(
    f"SELECT COUNT(*) FROM zzol_outbox_event WHERE channel LIKE '{DURABLE}:%' AND stream_entry_id <> ''"
    " AND created_at > :since"
)
_APPLICATION_SESSIONS = text("SELECT COUNT(*) FROM information_schema.processlist WHERE user = 'app'")


@dataclasses.dataclass(frozen=True, slots=True)
class _Contents:
    rows: Mapping[str, Row]
    handled: frozenset[str]
    settled: frozenset[str]
    listed: Sequence[Listed]


class DatabaseSetbacks:
    """Injects setbacks, which must not overlap. ``happened`` lists the completed ones."""

    def __init__(self, database: ReplicatedDatabase, rounds: Rounds) -> None:
        self._database = database
        self._rounds = rounds
        self._setbacks: list[Setback] = []
        self._newest_since = 0.0
        """The ``since`` time of the most recent setback, which may still be in progress."""

    @property
    def happened(self) -> list[Setback]:
        return [dataclasses.replace(one, judged=self._rounds.first_after(one.over)) for one in self._setbacks]

    @property
    def is_first_reconciled(self) -> bool:
        """Whether the relay has reconciled the first setback, and no later setback can roll that work back."""
        happened = self.happened
        if not happened:
            return False
        at = settled_at(happened[0], happened)
        is_another_under_way = self._newest_since > happened[-1].since
        return at < (self._newest_since if is_another_under_way else math.inf)

    def fail_over(self, behind: float) -> None:
        """Stop replication for ``behind`` seconds, kill the primary, promote the replica, and create a new replica."""
        database = self._database
        since = self._newest_since = time.time()
        database.lag()
        self._let_events_pass(behind)
        began = time.time()
        database.proxy.refuse()
        database.fail_over()
        kept = self._contents(database.primary)
        over = time.time()
        database.proxy.refuse(on=False)

        # Briefly restart the old primary (now ``replica``), because only it has the lost commits.
        database.replica.start()
        former = self._contents(database.replica)
        database.replica.kill()
        self._record_setback(former, kept, since=since, began=began, over=over)
        database.new_replica()

    def restore(self, age: float) -> None:
        """Make a backup, and load it into the running primary ``age`` seconds later. The processes keep running."""
        database = self._database
        since = self._newest_since = time.time()
        backup = database.dump()
        self._let_events_pass(age)
        began = time.time()
        database.proxy.refuse()
        database.proxy.cut()
        wait_until(self._has_no_other_sessions, 60)
        former = self._contents(database.primary)
        dumps.restore(database.url_of(database.primary), backup)
        kept = self._contents(database.primary)
        self._record_setback(former, kept, since=since, began=began, over=time.time())
        database.proxy.refuse(on=False)
        database.catch_up()

    def _let_events_pass(self, seconds: float) -> None:
        """Wait for ``seconds``. Before the first setback, also wait up to a minute for enough events to undo."""
        since = datetime.now(UTC).replace(tzinfo=None)
        time.sleep(seconds)
        deadline = time.monotonic() + 60.0
        while not self._setbacks and time.monotonic() < deadline:
            with self._engine(self._database.primary).connect() as connection:
                # Allow a margin, because scheduled events are recorded again and so may not stay undone.
                if connection.scalar(_SENT_SINCE, {"since": since}) >= 3 * MIN_UNDONE_EVENTS:
                    return
            time.sleep(0.2)

    def _record_setback(self, former: _Contents, kept: _Contents, *, since: float, began: float, over: float) -> None:
        setback = Setback(
            since=since,
            began=began,
            over=over,
            lost={event_id: row for event_id, row in former.rows.items() if event_id not in kept.rows},
            unhandled=former.handled - kept.handled,
            unsettled=former.settled - kept.settled,
            listed=former.listed,
            unsent={event_id for event_id, row in kept.rows.items() if not row.entry_id},
            changed={event_id: row for event_id, row in former.rows.items() if kept.rows.get(event_id, row) != row},
        )
        self._setbacks.append(setback)

    def _has_no_other_sessions(self) -> bool:
        """Return whether all of the application's other database sessions have ended.

        A session may still finish its commit after its connection is cut.
        """
        with self._engine(self._database.primary).connect() as connection:
            return bool(connection.scalar(_APPLICATION_SESSIONS) == 1)

    def _contents(self, server: DatabaseServer) -> _Contents:
        with self._engine(server).connect() as connection:
            return _Contents(
                rows=read_rows(connection),
                handled=frozenset(event_id for _, event_id in read_handled(connection, "chaos_handled")),
                settled=frozenset(event_id for _, event_id in read_handled(connection, "chaos_settled")),
                listed=read_listed(connection),
            )

    def _engine(self, server: DatabaseServer) -> Engine:
        return create_engine(self._database.url_of(server), poolclass=NullPool)
