"""Detect recorded events that Redis has lost, and resend them.

The loop that detects lost events is the *loss check*. Resending them is a *repair*.

Every published outbox row stores the ID of its Redis entry, and the leader (the process that polls) looks up each entry
in Redis. Repeating all those lookups in every round would be too expensive. It is also unnecessary, because Redis loses
data from the *end* of a stream. Instead, the database stores each shard's newest entry as its *witness*. As long as
Redis has the witness, it hasn't lost any entry that was verified earlier.

A shard *owes* (is required to hold) its entries from ``kept_from`` onward: those within its retention period, and those
that a consumer group still needs. A *search* looks up all of them.

A *marking* is an UPDATE that sets rows to PUBLISHED. It can commit up to three minutes after the timestamp that it
gives those rows, when the check has already moved past them. Each row is therefore checked a second time, three minutes
later. For the same reason, a shard stays *suspect* for three minutes after a loss and continues to owe its entries.

**Shard states**, as saved in ``ShardState``::

              the witness or an entry is missing              missing rows are requeued
    sound  ------------------------------------>  searched  ---------------------------------->  suspect
      ^                                             |  ^       or left to the operator              |
      |                                Redis fails  v  |  the next round                            |
      |                                          unverified                                         |
      +----------------------------------  three minutes later  ------------------------------------+

**Invariants**

1. A lookup verifies the previous witness and selects the next one in a single script call, so a loss between two
   lookups can't go unnoticed.
2. Witnesses and cursors are saved together, and only if no other process has saved since the round began.
3. A row is requeued only if it still refers to the entry that was found missing, so concurrent checks resend it once.
4. An event never overtakes an earlier event in its channel that the shard owes, unless ``restore`` is "manual".
5. If an owed event isn't resent, it is reported before the shard stops owing it.
6. The poller sends lost events like any others, but attaches their former entry IDs so readers can detect duplicates.

**Example**

A room has published events 1 to 5, and event 4 is the witness. Redis fails over to a replica that has only events 1 to
3. The application commits event 6, which Redis defers because the room's last sequence number is now 3. ``gaps`` finds
that event 5 is published and owed but missing, so event 6 has to wait. The next round finds the witness missing, starts
a new epoch and searches the shard. ``repair`` requeues events 4 and 5, and the poller sends 4, 5 and 6. If the worker
dies before saving its progress, the next round finds the same witness missing, has nothing left to repair, and saves.

**Design decisions**

- *Every Redis restart or failover starts a new epoch,* because an older copy of the data contains no trace of what is
  missing. Redis rejects recorded events that were prepared in an earlier epoch, and the relay rechecks their order in
  the database.
- *Every published row is verified against Redis.* Comparing only the newest entry IDs would be cheaper, but new entries
  would hide an earlier gap. In batches that the worker published itself, one lookup verifies up to 100 entries: Redis
  added them atomically, so it can't lose the first and keep the last.
- *A quiet shard's state is written only about once a minute.* ``kept_from`` advances with the clock, but the saved
  value may lag behind the exact value as long as there is no entry between them.
- *A repair only resets rows to pending.* This leaves a single code path for sending events, and an interrupted repair
  can resume without any state of its own.
- *A resent event is added even if the shard has one of its former entries,* unless it has a deduplication key.
  Readers may have moved past that entry or been told to skip it, and the shard may no longer owe it.

**Losses left to the operator**

Lost events aren't resent automatically in three cases:

- ``Repair._refusal`` returns a reason not to repair the shard.
- ``budget`` can't fit the events into ``restore_bytes``, which is shared by all of a stream's shards.
- ``loss_check`` finds that the cleanup has already deleted their rows.

In each case, a free-text reason is passed to ``LossStore.open``. The shard then stops owing the events, so new events
overtake them, and the repair isn't retried even if the reason no longer applies. A pause doesn't prevent a repair: the
rows become pending and wait for it to end. ``reshard`` also runs the check itself, during its own pause.

To add a reason, return it from ``_refusal``, worded to follow "because". Invariant 5 then holds automatically.
``add_missing`` calls ``_refusal`` for each page of a shard's lost rows, and has their ``MissingEvent`` details if you
need them. A reason applies from that page onward, so earlier pages are still resent. If you need another store, pass it
in from ``recovery/recovery.py``. Add a row to "Losses that need an operator" in ``docs/concepts/rare-limits.md`` and a
test case to ``tests/recovery/losses/test_repair.py``.

**Causes of a loss**

Unlike the reasons above, a *cause* says why a shard's epoch began. ``base/redis/epochs.lua`` detects the cause.
``base/redis/epochs.py`` defines its name and the description shown in the log and in ``DataLossDetected.reason``.
``outbox/redis/publisher.py`` and ``subscriptions/shard.py`` treat every cause except "restart" and "undone" as proof of
a loss.

Because the previous release may also read the stored cause, store any new cause as "other" and identify it with a
separate field, like ``undone_in``. The tests are in ``tests/outbox/test_publish_script.py`` and
``tests/subscriptions/test_subscription_faults.py``.

**Files**

1. ``loss_check``: runs a round, querying the database and Redis. ``dormant`` chooses the shards that it may skip.
2. ``rules``: the round's decisions, as pure functions. ``recovery/losses/shard_state.py`` defines what a shard owes.
3. ``known_markings``: a cache that lets the check verify a whole batch by looking up a few entries.
4. ``repair``: requeues missing rows or leaves them to the operator. ``budget`` prioritizes them in a large loss.
5. ``gaps``: keeps new events from overtaking lost ones.
6. ``sql``: the database queries. ``cleanup/sql/store.py`` retains the rows that consumer groups still need.
7. ``recovery/losses/redis/verification.py``, ``verify_entries.lua`` and ``base/redis/epochs.lua``: the Redis queries.
8. ``subscriptions/seen_events.py`` and ``consumers/data_loss/repaired.py``: how readers handle a redelivery.
9. ``operations/republish.py``: the operator's command for resending events that weren't repaired automatically.
"""
