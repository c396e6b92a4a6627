"""Record an event in the caller's transaction, publish it after the commit, and poll for what is left.

An event's way from ``record()`` to its stream, file by file:

1. ``recorder``: adds the row, in your transaction.
2. ``transactions``: finds out whether that transaction was committed.
3. ``after_commit``: publishes the event right then, and has its row marked a moment later.
4. ``poller``: claims the rows that are left, and publishes them in batches.
5. ``delivery``: sends events to Redis and marks their rows, for both of them.
6. ``circuit_breaker``: stops both from trying while Redis is away.

When the poller runs, and what it takes:

1. ``poller_lease``: chooses the one process that polls.
2. ``waker``: tells it that rows are due.
3. ``holds``: keeps it from paused streams, broken shards and blocked channels.
4. ``scheduled_events``: turns scheduled events into rows when they are due.
5. ``cleanup``: takes back the claims of dead pollers, and deletes old rows.

``losses`` brings back the events that Redis has lost. ``timeline`` is for a database that has gone back.
The SQL of all these is in ``database/outbox``, and the commands for Redis are in ``streams/outbox``.
"""
