"""Consumers: your handler runs in a database transaction, and its changes are committed once for each event.

The handler itself may run again for the same event, for example after a rollback or a crash. So what it does outside
the database can happen more than once.

An entry's way from Redis to the commit of your handler, file by file:

1. ``consumer``: what you declared with ``@relay.consumer(...)``. ``consumers`` starts and stops them all.
2. ``shard_reader``: reads the entries of one shard. Only one process reads a shard at a time.
3. ``lanes``: queues the entries. The entries of a channel stay in order in one lane. ``batches`` has what a worker
   takes and gives back, and ``retry_places`` keeps retries from taking all workers.
4. ``runner``: takes a page of lanes, has it handled, and acknowledges its entries after the commit. ``pages`` decides
   how many lanes a page has, and when the shards are read. ``crash_isolation`` runs crash suspects one at a time.
5. ``execution``: runs the transaction, and decides what happens to entries that fail.
6. ``transaction``: locks and reads the books of the page, follows the plan, and writes the books.
7. ``plan``: decides which events are applied, ignored, or wait for an earlier one. ``sequence_check`` has its rules.
8. ``handler_calls``: calls your handler. ``savepoint`` undoes one that fails, and notices if the transaction has ended
   under it. ``sessions`` has the session that a handler gets, and ``sharing`` decides whether the next handler may
   have it too. ``mistakes`` recognizes a handler whose work never runs, and warns of skipped versions. ``watch`` keeps
   its span. ``handler_timer`` times each call and reports slow ones. ``activity`` sums up the last minute for the
   heartbeat.

``timeouts`` cancels a handler that takes too long. ``blocked_loop`` warns of one that blocks the event loop.
``webhooks`` has the consumers that send their events to a URL.

``failure_notes`` tells operators of failed attempts, and ``replays`` follows the dead letters that they replay.
``bookkeeping`` has what steps 5 and 6 keep in the database. ``repaired`` handles entries that were sent again after a
loss in Redis. ``bookmark`` and ``undone`` are for a database that goes back. ``stalls`` notices lanes that another
transaction holds, and a consumer without progress. ``state_machine`` is a help for your handlers.
``undeclared_groups`` trims streams that have groups, and no consumer of the relay.
``datetimes`` lets them run in tests with freezegun.
``sql`` has the inbox and the dead letters, and ``redis`` has the groups and their leases.

**An outage costs no attempt.** ``base/database/connections/errors.py`` lists what counts as one. A full Redis
stops no consumer.

**How attempts survive a process.** Redis has the number of each entry's deliveries, and a process that takes the entry
over adds one, because its handler may have crashed the other. So the number is stored before a handler runs, and is
taken back while the entry waits through no fault of its own, and when its shard is handed over.

**Why the inbox is a table.** Events are sent at least once, and duplicates are recognised by the event's id. A consumer
notes that id in the database, because a note in Redis would not be a part of the handler's transaction.
"""
