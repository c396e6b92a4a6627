"""Changes the number of a stream's shards while the application runs.

A channel's shard follows from its name and that number, so most channels move. The stream is copied into *drafts*
(staging keys) beside its shards, and one script for each shard then puts the drafts in its place.

**The states.** No table records them. The pause, the shards in Redis and the number in the database show them, so the
next call resumes where a killed one has stopped::

    running -> copied -> paused, fenced -> drained -> drafted, sealed        any failure cancels the change
                                                          |
    running <- rows updated <- resumed <- switched <- installed              from here it only goes forward

- *fenced*: the old shards have new epochs, so Redis refuses recorded events that were prepared before the pause.
- *drained*: every group, projection and subscription has handled every entry.
- *sealed*: the loss check does not look for the entries that move.
- *switched*: the database has the new number, and each process follows it.
- *rows updated*: each published row names its new shard and entry, and the loss check looks for them again.

**What always holds.**

1. One command at a time changes a stream. It holds a lock in the database, and checks it before each step.
2. Nothing moves before every reader has handled it. So moved entries are history, and all readers begin after them.
3. A process uses an epoch only after it has read the pauses and the numbers. So no recorded event reaches an old shard.
4. An entry keeps its milliseconds. Only the number after the dash may rise.
5. A loss that is open or being repaired blocks the change.

**What is kept by shard or by entry id**, and what becomes of it, also if Redis loses data later:

- A row's shard and entry id are updated. In a copy from before, an entry is recognised by its milliseconds.
- The loss check's state is sealed and begun anew. A copy from before is always searched, whatever its witness. A shard
  records that it has lost nothing since the change, so a moved entry that is trimmed does not look lost. That counts
  only for a database with the same number of shards, and not for a backup from before the change.
- Groups are created after the moved entries, and the database has their names.
- Where a consumer has begun stays as it is. After a change, its latest start counts for all shards.
- A shard's deduplication keys and last sequences are deleted for the channels that have left it.
- The states of projections move. Of a snapshot from before, a shard keeps only the channels that it still has.
- Scheduled events and the dead letters of the outbox get their shard when they are sent.
- A consumer's dead letter keeps its old shard and entry id. It has a copy of the entry, so its replay needs no shard.
  So dead letters of both kinds stop no change, and may name a shard that is gone. Look for them by stream.
- Checkpoints and the inbox are keyed by channel.

**What stops a change.** ``Drafts._refuse_if_impossible`` runs at the start of each attempt, and again in the pause. A
condition that must not be checked in the pause belongs in ``Drafts.prepare``, before ``begun`` is set. That also runs
for each attempt. A ``ReshardError`` cancels the change. Until the timeout, a ``StartAgainError`` begins another
attempt, and a ``_NotYetError`` waits in the pause. Do not put a new condition into ``Resharding.run``: a change that
was interrupted must always be able to finish. Dead letters stop no change: ``Drafts._unsent`` leaves out the channels
that they block, and ``test_reshard_live.py`` requires it.
``docs/running/scaling.md`` lists the privileges that the command needs beyond those of an
operator in ``docs/reference/grants.md``. The tests are ``tests/reshard/test_reshard*.py``.
``tests/app/test_deployment_view.py`` also changes shards, once with dead letters in the outbox.

**A failure.** Four shards become two. The command installs shard 0 and is killed. The stream stays paused, and events
wait in the outbox. The next call finds the pause, which names both numbers, and the plan in the hash of shard 0. It
installs the drafts of the shards 1 to 3, switches the number, lifts the pause and updates the rows. If Redis has lost
the drafts meanwhile, it installs the shards without them: the groups are back, and only history is missing.

**The files.**

1. ``resharding``: the steps in their order, and all from the first installed shard on.
2. ``drafts``: the half that can be cancelled.
3. ``moved_rows``: the last step, while the stream runs again.
4. ``redis`` and ``reshard/sql.py``: the commands for Redis, and the SQL.
5. ``app/shard_counts.py``, ``base/deployment/layouts.py`` and ``base/deployment/redis/layout_cache.py``: how
   processes learn the number.
6. ``consumers/consumers.py``, ``subscriptions/shard.py`` and ``projections/shard.py``: how readers follow.
7. ``cli/reshard.py``: the command.

``docs/running/scaling.md`` has the causes of a timeout, and the limits.
"""
