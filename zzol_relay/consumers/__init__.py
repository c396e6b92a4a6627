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

**Shared transactions.** Each handler has a savepoint, a flush and an empty session. A savepoint separates only writes,
so the commit follows a handler that records or schedules an event, changes its session or connection, or registers
Django's ``on_commit()``. Nothing is shared if the application listens for the begin or end of a session's transactions
or for an engine's commit or rollback, or if ``session_class`` has its own ``__init__``, ``get_bind`` or ``close``.

- If a handler raises, the events before it are committed. If it has also added a commit listener or used a second
  engine, all run again, and the process stops sharing. ``commit()`` and ``rollback()`` raise in a handler.
- All events run again after a deadlock, a lost connection, ``ROLLBACK``, a closed session, or a failed flush outside
  ``begin_nested()``, even if the handler catches the error. The first five conflicts cost no attempt.

**A timeout** always costs an attempt, even if the database is the cause. The handler is cancelled every second until it
ends. Its connection is closed, and ``KILL`` ends its statement, which needs no privilege. Behind a proxy with its own
connection ids there is no ``KILL``, so the channel waits for the statement. ``timeouts`` says what counts.

**A channel's first event** never has ``gap`` set, but with ``on_gap="wait"`` it waits if its sequence is above 1.
Events that ``types`` or ``versions`` leave out cause no gap.
"""
