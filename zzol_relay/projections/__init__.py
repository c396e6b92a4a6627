"""Projections: in-memory state that is computed from a stream's events and is the same in every process.

A projection has one *state* per channel, and no process owns it. Every process applies the same entries in the same
order with the same pure function, so they all reach the same result. A *snapshot* in Redis stores a shard's states as
of one entry, which lets a process start even though earlier entries have been trimmed.

A process *holds* a shard (keeps its states in memory) while it uses one of the shard's channels or has the shard's
lease. The lease ensures that at least one process fires the shard's timers and saves its snapshots.

After Redis data loss, the processes' copies of the states may differ. Each copy has a rank, called its *basis*. All
processes adopt the copy with the highest basis, which is the most complete.

**A shard's lifecycle in one process**, as implemented by ``ProjectionShard``::

                 used, or leased               the snapshot and all later entries are read
    not held  -------------------->  loading  --------------------------------------------->  held
       ^                                ^                                                      | |
       |                                +------------------------------------------------------+ |
       |                                  unread entries were trimmed, the stream was resharded, |
       |                                  or the snapshot has a higher basis                     |
       +------------------------------  neither used nor leased, and saved  ---------------------+

**Invariants.**

1. Each entry is applied once, in shard order. An event that a repair or an operator resends isn't applied again.
2. Every process rejects the same entries: those for which ``apply`` raises or returns a state of the wrong type.
3. Saving is a compare-and-set: a snapshot only replaces the one that its writer last saw. Within an epoch, the new
   snapshot has either a higher basis, or the same basis and a later position.
4. A process never saves incremental changes on top of another process's snapshot, because that process may have missed
   entries. It first writes a full snapshot of the shard.
5. A changing shard is saved at least five times per retention period, so that snapshots stay ahead of trimming.
6. All processes give a timer's event the same ID, and Redis deduplicates it. Correctness therefore doesn't depend on
   the lease being exclusive. Having a single owner only avoids redundant work. ``timers`` explains how a process that
   computed a state agrees on the ID with one that loaded it.

**Example: a Redis failover.** The snapshot is at entry 100. Process A has read up to 120, and B up to 115. A replica
that ends at 110 takes over, starting a new epoch. Each process keeps its states, and uses the position it had reached
as its basis. B saves first, with basis 115. A then replaces that snapshot, because 120 is higher. In its next
maintenance round, B sees the higher basis and loads A's snapshot. Both processes now have the states as of entry 120.
If the repair resends the recorded events from entries 111 to 120, neither process applies them twice.

**Trimmed entries.** A process that has missed trimmed entries looks for their events in the outbox, retrying for up to
30 seconds if the database is down. If it can't find them all, it waits 2.5 seconds for a newer snapshot. If events are
still missing, it continues without them and raises its basis, so that all processes adopt its states. The snapshot is
flagged as incomplete, and every process that loads it logs a warning. A new ``version`` refuses to start instead.

While Redis is out of memory, processes can still load states and save snapshots, but timers are delayed.

**Reading order.**

1. ``projection``: the public API. It routes keys to shards, and catches errors in the application's callbacks.
2. ``shard``: the maintenance loop, which runs once a second to take the lease, save and load.
3. ``states``: applies entries to the states, and remembers recent changes.
4. ``basis``: ranks copies of the states after data loss. ``gaps`` recovers trimmed entries. ``lost_states`` refuses to
   start if the states would lack lost or trimmed events, using the queries in ``sql``.
5. ``state_type``: serializes states as JSON and validates their type. ``new_parts`` selects the parts to validate.
6. ``timers``: publishes the events that the states schedule.
7. ``redis``: stores the snapshot and the lease, using ``save.lua`` and ``lease.lua``.
"""

from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay.base.lazy_names import load_on_first_use

if TYPE_CHECKING:
    from zzol_relay.projections.names import *  # noqa: F403

# ruff: noqa: F405
__all__ = ["Change", "Projection", "Timer"]


def _names(name: str) -> ModuleType:
    import zzol_relay.projections.names as names

    return names


load_on_first_use(__name__, _names)
