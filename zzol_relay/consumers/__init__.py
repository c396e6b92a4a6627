"""Consumers: your handler runs in a database transaction, and its changes are committed once for each event.

The handler itself may run again for the same event, for example after a rollback or a crash. So what it does outside
the database can happen more than once.

An entry's path from Redis to the commit of your handler:

1. ``consumer``: what you declared with ``@relay.consumer(...)``. ``consumers`` starts and stops them all, and gives the
   parts of each one their ``context``.
2. ``shard_reader``: reads the entries of one shard. Only one process reads a shard at a time.
3. ``scheduling``: puts each entry into its lane (a channel's queue), and forms batches from the ready lanes.
4. ``runner``: takes a batch, has it handled, and passes its entries to ``acknowledgements`` after the commit.
   ``ConsumerRunner.start`` starts the tasks, and ``ConsumerRunner._work`` is the main loop.
5. ``execution``: ``Execution._transact`` is the batch's transaction, from top to bottom.
6. ``transactions``: deduplicates and orders the events inside that transaction.
7. ``handler_calls``: calls your handler, with a session from ``sessions``. ``timeouts`` cancels it if it is too slow.

Beside that path:

- ``failures``: retries, dead letters and their replays.
- ``data_loss``: recovers after the database or Redis has lost data. At first, skip it, each call of its
  ``safeguards``, and all that mentions a shard's generation.
- ``monitoring``: timings, spans and warnings.
- ``webhooks``: consumers that send their events to a URL.
- ``sql`` has the inbox and the dead letters, and ``redis`` has the groups and their leases.
- ``state_machine``: a helper for your handlers.
- ``undeclared_groups``: trims streams that have groups, but no consumer of the relay.
- ``datetimes``: lets consumers run in tests with freezegun.

**An event is not lost,** because its entry stays pending until after the commit. If the process dies before that, the
database rolls back, and the next holder of the shard's lease takes the entry over.

**It is not applied twice,** because its inbox row commits with your handler's changes. A transaction reads the inbox
only after it has locked the lane's checkpoint, so it sees what any other process has committed for that lane. If a
process loses its lease while its handler runs, the next one lets that lane wait, and goes on with the others.

**An outage costs no attempt.** ``base/database/connections/errors.py`` lists what counts as one. A full Redis
stops no consumer.

**How attempts survive a process.** Redis has each entry's delivery count. A process that takes the entry over adds one,
because its handler may have crashed the previous process. So the count is stored before a handler runs. It is
decremented again (*refunded*) while the entry waits without having failed, when its shard is handed over, and if
it fails in a new process before its backoff has ended.

**Why the inbox is a table.** Events are sent at least once, and duplicates are recognised by the event's id. A consumer
stores that id in the database, because a write to Redis would not be a part of the handler's transaction.

``docs/guides/consumers.md`` has the rules that users see: for shared transactions, timeouts and gaps.

Terms:

- lane: the queue of one channel's entries in this process. Events without a key are spread over 64 lanes.
- lane batch: the next entries of one lane. A *batch* is the lane batches that share one transaction.
- worker: one of ``consumer_concurrency`` tasks that run transactions. It is not the command ``zzol-relay worker``.
- inbox: the table with the outcome of each handled event.
- checkpoint: the last handled sequence of a lane. Its row is also the lane's lock.
- pending: delivered by Redis, and not yet acknowledged by the consumer.
"""
