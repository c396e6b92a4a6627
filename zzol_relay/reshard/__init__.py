"""Resharding: change a stream's shard count while the application is running.

A channel's shard is derived from its name and the shard count, so resharding moves most channels. The stream is first
copied into *drafts* (staging keys) next to its shards. A Lua script then *installs* each shard by atomically replacing
its contents with the drafts. The code calls one resharding operation a *change*.

**States**

No table records the current state. It is inferred from the stream's pause, the shards in Redis and the shard count in
the database, so if the command is killed, the next call can pick up from there::

    running -> copied -> paused, fenced -> drained -> drafted, sealed        any failure cancels the change
                                                          |
    running <- resumed <- rows updated <- switched <- installed              from here it only goes forward

- *fenced*: the old shards have new epochs, so Redis rejects recorded events that were prepared before the pause.
- *drained*: every consumer group, projection and subscription has handled every entry.
- *sealed*: the entries being moved are exempt from the *loss check*, which verifies that published events are still in
  Redis (see ``recovery/losses/``).
- *switched*: the database has the new shard count, which every process then picks up.
- *rows updated*: published outbox rows point to their new shard and entry, and the loss check covers them again.
  A stream with many rows resumes first, unless Redis has lost entries.

**Invariants**

1. Only one command at a time can reshard a stream. It holds a database lock, which it verifies before each step.
2. No entry moves until every reader has handled it. Moved entries only serve as history, and readers start after them.
3. Before using an epoch, a process reads the pauses and shard counts, so no recorded event reaches an old shard.
4. A moved entry keeps the millisecond timestamp in its ID. Only the counter after the dash may increase.
5. Resharding can't proceed while a Redis data loss is unresolved or being repaired.

**State that refers to a shard or an entry ID**

This state has to stay valid after resharding, even if Redis later loses data and reverts to an older copy:

- Outbox rows get their new shard and entry ID. If Redis reverts to a copy from before resharding, entries are
  recognized by their timestamp.
- The loss check's state is sealed and then reset. A Redis copy from before resharding is always searched, even if it
  contains the *witness* (the entry whose presence normally proves that nothing was lost). Each shard records that it
  has lost nothing since resharding, so that moved entries don't look lost once they are trimmed. That record is only
  trusted if the database has the same shard count, which rules out a database backup from before resharding.
- Consumer groups are recreated with their position after the moved entries, and their names are saved in the database.
- A consumer's recorded start positions don't change. After resharding, the latest one applies to all shards.
- A shard's deduplication keys and last sequence numbers are deleted for the channels that have left it. Don't copy
  the deduplication keys of numbered outbox events to the new shard: without the last sequence number, they would keep
  the loss check from resending events that the poller is waiting for.
- Projection states move with their channels. From an older snapshot, a shard only keeps the channels it still owns.
- Scheduled events and outbox dead letters are assigned a shard when they are sent.
- A consumer dead letter keeps its old shard and entry ID, but contains a copy of the entry, so replaying it doesn't
  need the shard. Both kinds of dead letter may refer to a shard that no longer exists, so query them by stream.
- Checkpoints and the inbox are keyed by channel, so they are unaffected.

**Preconditions**

Add new preconditions to ``Drafts._refuse_if_impossible``, which runs at the start of each attempt and again while the
stream is paused. If a check must not run during the pause, put it in ``Drafts.prepare`` before ``begun`` is set, where
it also runs on every attempt. Don't add one to ``Resharding.run``, because an interrupted change must always be able to
finish. (``run`` checks only that the command uses the right Redis and key prefix, which finishing requires too.) The
exception that a check raises determines what happens next:

- ``ReshardError`` cancels the change.
- ``StartAgainError`` starts a new attempt, until the timeout expires.
- ``_NotYetError`` keeps the stream paused and checks again, until the timeout expires. If it is raised before the
  pause, it cancels the change like any other ``ReshardError``.

Dead letters must not prevent resharding, so ``Drafts._check_unsent_rows`` exempts the channels that they block.
``test_reshard_live.py`` verifies this.

**Failure example**

While going from four shards to two, the command installs shard 0 and is killed. The stream stays paused, and events
wait in the outbox. The next call reads both shard counts from the pause, and the plan from shard 0's hash. It installs
shards 1 to 3, switches the shard count, updates the outbox rows and lifts the pause. If Redis has lost the drafts in
the meantime, the shards are installed without them: the consumer groups are recreated, and a repair resends the rows.

**Files**

1. ``resharding``: runs the steps in order, and implements those from installation onward. It first calls
   ``key_prefix``, which checks that setting. ``moved_rows`` updates the outbox.
2. ``drafts``: the first phase, which can still be canceled.
3. ``redis`` and ``reshard/sql.py``: the Redis commands and SQL queries.
4. ``app/shard_counts.py``, ``base/deployment/layouts.py`` and ``base/deployment/redis/layout_cache.py``: how processes
   learn the shard count.
5. ``consumers/consumers.py``, ``subscriptions/shard.py`` and ``projections/shard.py``: how readers switch shards.
6. ``cli/reshard.py``: the command-line interface.

The tests are in ``tests/reshard/test_reshard*.py``. ``tests/app/test_deployment_view.py`` also reshards streams,
including one with outbox dead letters.

``docs/running/maintenance.md`` covers the limitations, the causes of timeouts, and the privileges that the command
needs in addition to the operator privileges in ``docs/reference/grants.md``.
"""
