"""Projections: state in memory that is computed from the events of a stream, and is the same in every process.

No process owns a state. Each applies the same entries in the same order with the same pure function, so all come to
the same result. A *snapshot* in Redis has the states of a shard at one entry. It lets a process start without the
entries that are trimmed. A process *holds* a shard while it uses one of its channels, or while it has the shard's
lease. So at least one process fires the shard's timers and saves its states.

A *basis* ranks the processes' states after Redis has lost data: the highest is the most complete.

**The states of a shard in one process**, as ``ProjectionShard`` keeps them::

                 used, or leased               the snapshot and all later entries are read
    not held  -------------------->  loading  --------------------------------------------->  held
       ^                                ^                                                      | |
       |                                +------------------------------------------------------+ |
       |                                  entries were trimmed unread, the shards have changed,  |
       |                                  or the snapshot has a higher basis                     |
       +------------------------------  neither used nor leased, and saved  ---------------------+

**Invariants.**

1. An entry is applied once, in the order of its shard. An event that a repair sends again changes nothing.
2. Every process refuses the same entries: those for which ``apply`` raises, or returns a state of another type.
3. A snapshot replaces only the one that its writer has seen. Within an epoch, it has a higher basis than that one, or
   the same basis and a later position.
4. A process never adds its changes to a snapshot of another process, which may have missed entries. Its first
   snapshot has all states of the shard.
5. A shard is saved at least five times within its stream's retention, so a snapshot is newer than the trimming.
6. All processes give a timer's event the same id, and Redis adds it once. So the lease only saves work.

**A failure.** The snapshot is at entry 100. Process A has read up to 120, and B up to 115. A replica takes over that
ends at 110, and a new epoch begins. Each process keeps its states, and records how far it had read: that is its
*basis*. B saves first, with the basis 115. A replaces that snapshot, because 120 is higher. In its next round B sees a
higher basis than its own, and loads the snapshot. Both now have the states of entry 120. If the repair sends the
recorded events of 111 to 120 again, neither applies them twice.

**Trimmed entries.** A process that has missed some waits 2.5 s for a newer snapshot, or reads the recorded events from
the outbox. It waits up to 30 s if the database is down. If events stay missing, it goes on with a higher basis, so that
all processes take its states. The snapshot records the gap, and each process that loads it logs a warning.

While Redis is full, processes still load states and save snapshots, but timers wait.

**The files.**

1. ``projection``: what the application sees. It finds the shard of a key, and guards the calls of your functions.
2. ``shard``: a round each second, which takes the lease, saves and loads.
3. ``states``: how entries change the states, and which changes are remembered.
4. ``basis``: ranks the states after a loss. ``gaps`` finds trimmed entries.
5. ``state_type``: turns states into JSON, and checks their type. ``new_parts`` finds what has to be checked.
6. ``timers``: publishes the events that the states ask for.
7. ``redis``: the snapshot and the lease, with ``save.lua`` and ``lease.lua``. ``sql`` reads trimmed events.
"""

from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay.base.lazy_names import load_on_first_use

if TYPE_CHECKING:
    from zzol_relay.projections.names import *  # noqa: F403

# ruff: noqa: F405
__all__ = ["Change", "Projection", "Timer"]


def _names() -> ModuleType:
    import zzol_relay.projections.names as names

    return names


load_on_first_use(__name__, _names)
