"""Consumers run a handler in a database transaction, and commit its changes once per event.

The handler itself may run again for the same event, for example after a rollback or a crash, so side effects outside
the database can happen more than once.

Terms:

- lane: this process's queue of entries for one channel. Events without a key are spread across 64 lanes.
- lane batch: the next entries from one lane. A *batch* consists of the lane batches that share one transaction.
- worker: one of the ``consumer_concurrency`` tasks that run transactions (not the ``zzol-relay worker`` command).
- inbox: the table that records the outcome of each handled event.
- checkpoint: the last sequence number handled in a lane. Its database row also serves as the lane's lock.
- pending: delivered by Redis, but not yet acknowledged by the consumer.

These modules take an entry from Redis to the handler's commit:

1. ``consumer``: the declaration made by ``@relay.consumer(...)``. ``targets`` has the facts in which its kinds differ.
   ``consumers`` starts and stops all consumers, and creates the ``context`` that each consumer's components share.
2. ``shard_reader``: reads the entries of one shard. Only one process reads a shard at a time.
3. ``scheduling``: puts each entry into its lane, and forms batches from the lanes that are ready.
4. ``runner``: takes a batch, executes it, and passes its entries to ``acknowledgements`` after the commit.
   ``ConsumerRunner.start`` starts the tasks, and ``ConsumerRunner._work`` is the main loop.
5. ``execution``: runs the batch's transaction. ``Execution._transact`` shows all the steps in order.
6. ``transactions``: deduplicates and orders the events inside that transaction.
7. ``handler_calls``: calls the handler with a session from ``sessions``. ``timeouts`` cancels a call that is too slow.
   ``unfinished_work`` waits for the tasks that a handler returns.

Supporting modules:

- ``failures``: retries, dead letters and replays.
- ``data_loss``: recovers after the database or Redis has lost data. On a first reading, skip this package, the calls to
  ``safeguards``, and anything that mentions a shard's generation.
- ``announcer``: stores the declarations, so that an event can wait for a newer version of the application.
- ``group_creation``: creates a missing consumer group, unless its consumer is an existing one under a new name.
- ``combiner``: lets concurrent failures and retries share their transactions.
- ``restarts``: restarts a loop that has failed.
- ``monitoring``: timings, spans and warnings.
- ``tasks`` and ``webhooks``: consumers that call a function or a URL outside any transaction. They share ``calls``.
- ``sql``: stores the inbox and dead letters.
- ``redis``: manages consumer groups and their leases.
- ``state_machine``: a helper for application handlers.
- ``undeclared_groups``: trims streams that have consumer groups but no relay consumer.
- ``datetimes``: lets consumers run in tests that use freezegun.

**Events aren't lost,** because an entry stays pending until after the commit. If the process dies before committing,
the database rolls back, and the next process to hold the shard's lease takes over the entry. If the entry leaves Redis
first, its event is fetched from the outbox.

**Events aren't applied twice,** because the inbox row commits together with the handler's changes. A transaction reads
the inbox only after locking the lane's checkpoint, so it sees everything that other processes have committed for that
lane. If a process loses its lease while a handler is running, the new lease holder postpones the locked lane and
continues with the others.

**Outages don't use up attempts,** except in a task's function. ``base/database/connections/errors.py`` defines which
errors count as an outage. Consumers keep running when Redis is out of memory.

**Attempt counts survive a crash,** because Redis stores each entry's delivery count. A process that takes over an entry
increments the count, since the entry's handler may have crashed the previous process. For the same reason, the count is
stored before the handler runs. It is decremented again (*refunded*) when the entry has to wait without having failed,
and when its process stops or hands over the shard (see ``failures/stops.py``).

**The inbox is a database table,** because a write to Redis couldn't be part of the handler's transaction. Events are
delivered at least once, and the consumer recognizes duplicates by the event IDs stored in this table.

See ``docs/guides/consumers.md`` for the user-facing rules on shared transactions, timeouts and gaps.
"""
