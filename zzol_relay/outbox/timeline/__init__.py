"""What happens when the database goes back: a failover to a replica that was behind, a restore, or a new database.

We call that a *setback*. Redis then has entries whose commits are gone, which are *undone*, and the database gives
their sequences to other events.

**What is stored.** Each recorded entry names its *origin*: a hash of the deployment's id and of the server and
database that it was sent from. The worker that polls counts up in each round, first in the database (the *timeline*)
and then in Redis (the origin's *mark*). The timeline also says up to which time of Redis all entries have their rows.

**The states of a round** (``watch``)::

    steady ──suspicion──► look ──nothing undone──────────────────────────────► steady
                            ├───evidence, but the former database may live───► wait, and look again
                            └───evidence──► close ► list ► save ► open ──────► steady

- A *suspicion* changes nothing. It is a new lease, another server or start time, a mark that is ahead of the timeline,
  or a sequence that Redis refuses.
- The *look* compares the entries since the timeline's time with the outbox.
- *Close* stops this origin's events in each affected shard, and begins a new epoch there. That tells the readers, and
  refuses all that was prepared before.
- *List* copies the undone entries to ``outbox_undone``. An event of the new history that has slipped in behind one is
  listed as replaced, and its row becomes pending again.
- *Save* moves the timeline on, and gives durable streams a new epoch.
- *Open* makes Redis forget the last sequence of every channel. The first event of each then needs the database's proof
  of its order, as after a loss. Until a channel is past its old number, its entries have the fields
  ``reusedsequence`` and ``replay``, so that readers who skip old sequences take them.

**What must always hold.**

1. The timeline passes an entry only in a round without suspicion, or after a look at it. So a crash at any step leaves
   the evidence in place. A closed shard is evidence too.
2. The mark is written after the timeline, and read before it. So only a setback can put it ahead.
3. A look begins with a write. A replica that lags, and refuses writes, is never judged.
4. A database judges only the entries of its own former origins, and only when these are silent. A copy beside a living
   production takes nothing over, also if that has had other origins since the copy was made.
   ``core/delivery/timeline.py`` has these rules.
5. No sender waits for the database before it sends. So after a refused sequence, Redis doubts the whole channel, and
   takes its next event only with the database's proof.

**One failure.** Redis has 1 to 5 of ``room:A``. The primary dies, and its replica has only 1 to 3. A new event gets
the sequence 4, Redis refuses it, and it waits. The worker finds no rows for the entries 4 and 5. When the old primary's
mark has stood still for one lease, it closes the shard, lists both, saves and opens. Clients load the room again.
The new 4 and 5 go out with ``reusedsequence``, and 6 is an ordinary event.

**Consumers go back by themselves,** also in another database. Each remembers its last commits, in memory and in Redis,
and looks for them in every transaction. If one is missing, it reads the shard again from its *bookmark*: the oldest
entry that it had not acknowledged, as the database has it now. The inbox removes the repeats. An entry without a row
waits until the look has passed it, and is skipped if it is listed.

**A move to another Redis** (``current_redis``). The database names the Redis that is current. A process on another one
records events, but publishes, polls and repairs nothing until the current one has no living process. Then it takes
over, and the loss check fills the new Redis as if it had been emptied. The former Redis is retired for good.

**The files.** Here: ``watch``, ``look``, ``current_redis``. The rules: ``core/delivery/timeline.py``. The SQL:
``database/outbox/timeline``. Redis: ``streams/outbox/timeline.py`` with its scripts, and ``streams/channel_state.lua``
in ``publish.lua``. Consumers: ``consumers/bookmark.py`` and ``consumers/undone.py``.
"""
