"""Consumers: your handler runs in a database transaction, and its changes are committed once for each event.

The handler itself may run again for the same event, for example after a rollback or a crash. So what it does outside
the database can happen more than once.

An entry's path from Redis to the commit of your handler:

1. ``consumer``: what you declared with ``@relay.consumer(...)``. ``consumers`` starts and stops them all, and gives the
   parts of each one their ``context``.
2. ``shard_reader``: reads the entries of one shard. Only one process reads a shard at a time.
3. ``scheduling``: puts each entry into its lane (a channel's queue), and forms batches from the ready lanes.
4. ``runner``: takes a batch, has it handled, and passes its entries to ``acknowledgements`` after the commit.
5. ``execution``: the batch's transaction, from top to bottom.
6. ``transactions``: deduplicates and orders the events inside that transaction.
7. ``handler_calls``: calls your handler, with a session from ``sessions``. ``timeouts`` cancels it if it is too slow.

Beside that path:

- ``failures``: retries, dead letters and their replays.
- ``data_loss``: recovers after the database or Redis has lost data.
- ``monitoring``: timings, spans and warnings.
- ``webhooks``: consumers that send their events to a URL.
- ``sql`` has the inbox and the dead letters, and ``redis`` has the groups and their leases.
- ``state_machine``: a helper for your handlers.
- ``undeclared_groups``: trims streams that have groups, but no consumer of the relay.
- ``datetimes``: lets consumers run in tests with freezegun.

**An outage costs no attempt.** ``base/database/connections/errors.py`` lists what counts as one. A full Redis
stops no consumer.

**How attempts survive a process.** Redis has each entry's delivery count. A process that takes the entry over adds one,
because its handler may have crashed the previous process. So the count is stored before a handler runs. It is
decremented again (*refunded*) while the entry waits without having failed, when its shard is handed over, and if
it fails in a new process before its backoff has ended.

**Why the inbox is a table.** Events are sent at least once, and duplicates are recognised by the event's id. A consumer
stores that id in the database, because a write to Redis would not be a part of the handler's transaction.

``docs/guides/consumers.md`` has the rules that users see: for shared transactions, timeouts and gaps.
"""
