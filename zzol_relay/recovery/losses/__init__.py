"""Detects recorded events that Redis has lost, and sends them again.

The job that detects them is the *loss check*, and sending them again is a *repair*.

A published row names its entry, and the process that polls looks each one up in Redis. It cannot do that again and
again, and need not: Redis loses the *end* of a stream. So the database remembers a *witness* for each shard, its newest
entry. While Redis has the witness, it has all that was looked up before.

**The states of a shard**, as ``ShardState`` saves them::

              the witness or a row is missing                 missing rows are pending again
    sound  ------------------------------------>  searched  ---------------------------------->  suspect
      ^                                             |  ^       or left to the operator              |
      |                                Redis fails  v  |  the next round                            |
      |                                          unverified                                         |
      +----------------------------------  three minutes later  ------------------------------------+

A shard *owes* (is required to hold) its entries from ``kept_from`` on: those within its retention, and those that a
consumer group needs. A search looks up all of them. While a shard is suspect, that range does not shrink, because the
*marking* of a lost row (the UPDATE that makes it PUBLISHED) may commit up to three minutes late. For the same reason
each row is checked twice.

**What always holds.**

1. A lookup checks the last witness and takes the next one in one script. So no loss fits between two lookups.
2. Witnesses and cursors are saved together, and only if nobody else has saved since the round began.
3. A row is made pending only while it names the entry that was found missing. So two checks send it once.
4. An event does not overtake an earlier one of its channel that the shard owes, unless ``restore`` is "manual".
5. An owed event that is not sent again is reported before the shard stops owing it.
6. The poller sends lost events like any others, with their former entry ids. Readers recognise repeats by those.

**An example.** A room has published the events 1 to 5, and 4 is the witness. A replica takes over that has only 1 to 3.
The application commits 6, and Redis defers it, because the room's last sequence there is 3. ``gaps`` finds that 5 is
published, owed and missing, so 6 waits. The next round misses its witness, begins a new epoch, and searches the shard.
``repair`` makes 4 and 5 pending, and the poller sends 4, 5 and 6. If the worker dies before it has saved the round, the
next one misses the same witness, and finds nothing left to do but to save.

**Design decisions.**

- *Every restart or failover of Redis begins a new epoch.* An older copy of the data does not show what is missing.
  Redis refuses recorded events that were prepared in an earlier epoch, and the relay checks their order again in the
  database.
- *Every published row is compared with Redis.* Comparing the newest entry ids would be cheaper, but new entries hide a
  gap before them. In the worker's own batches, one entry stands for up to 100: Redis added them in one atomic step, so
  it cannot lose the first and keep the last.
- *A quiet shard's row is written about once a minute.* ``kept_from`` follows the clock, but the saved value may lag as
  long as no entry lies between the two.
- *A repair only makes rows pending again.* So there is one way to send events, and a repair that is interrupted needs
  no state of its own.

**What is left to the operator.** ``Repair._refusal`` has the reasons that concern a shard. ``budget`` leaves what does
not fit into ``restore_bytes``, which all shards of a stream share. ``loss_check`` reports events whose rows the cleanup
has deleted. Each reason is a free text, which ends in ``LossStore.open``. The shard then stops owing these events, so
new ones overtake them, and the repair does not come back to them when the reason has passed. A pause is not a
reason: the rows become pending, and wait. ``reshard`` also runs the check itself, during its own pause.

To add a reason, return it from ``_refusal``, worded to follow "because". Rule 5 then holds by itself. ``take`` asks
for each page of a shard's lost rows, and has their ``MissingEvent``. A reason holds from that page on, and earlier
pages are still sent. If it needs another store, ``recovery/recovery.py`` passes that in. Add a row to "Losses that
need an operator" in ``docs/running/failovers.md``, and a case to ``tests/recovery/losses/test_repair.py``.

**The cause of a loss** is something else: it says why a shard's epoch began. ``base/redis/epochs.lua`` detects it, and
``base/redis/epochs.py`` has its word and its text, which appears in the log and in ``DataLossDetected.reason``.
``outbox/redis/publisher.py`` and ``subscriptions/shard.py`` take each cause but "restart" and "undone" for a proven
loss. The previous release may read a stored cause too. So store a new one as "other", with a field of its own like
``undone_in``. The tests are ``tests/outbox/test_publish_script.py`` and
``tests/subscriptions/test_subscription_faults.py``.

**The files.**

1. ``loss_check``: a round, which queries the database and Redis.
2. ``rules``: what it concludes, as pure functions. What a shard owes is in ``recovery/losses/shard_state.py``.
3. ``known_markings``: lets it prove a whole batch with a few entries.
4. ``repair``: gives the missing rows to the poller again, or leaves them to the operator. ``budget`` chooses among
   them if they are too many.
5. ``gaps``: keeps new events from overtaking them.
6. ``sql``: the SQL. ``cleanup/sql/store.py`` keeps the rows that consumer groups still need.
7. ``recovery/losses/redis/verification.py``, with ``verify_entries.lua`` and ``base/redis/epochs.lua``: the
   queries to Redis.
8. ``subscriptions/seen_events.py`` and ``consumers/data_loss/repaired.py``: what readers do with a redelivery.
9. ``operations/republish.py``: the command with which the operator sends the events that were left.
"""
