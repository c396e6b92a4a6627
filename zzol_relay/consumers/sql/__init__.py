"""The database operations used by consumers.

1. ``inbox``: records which events a consumer has handled. ``lone_event`` is the fast path for a single event,
   and ``reservation`` lets that event do without a savepoint.
2. ``dead_letter_queue``: stores events that couldn't be handled. The ``dead_letters`` package shows them to operators.
   ``open_letters`` finds the letter that a replay would overtake.
3. ``groups``: tracks which consumer groups exist, in case Redis loses them.
4. ``bookmarks``: stores the committed offsets that a consumer rewinds to after a lossy failover.
5. ``isolation``: sets each transaction's isolation level. ``driver`` sends the statements around a handler.
   ``kept_connections`` lets a busy consumer use one checkout for many transactions.
6. ``routing``: chooses the inbox's connection when the handler's session uses several.
7. ``server_sessions``: kills the database session of a handler that has timed out.
8. ``replay_connection``: holds a webhook replay's locks while its request is in flight.
9. ``committing_statements``: refuses the statements that would commit a handler's transaction.
10. ``missing_events``: finds the outbox rows of entries that are missing from Redis.
11. ``idle_limit``: makes the server end the transaction of a frozen process, and pings for a slow handler.
12. ``current_database``: switches back after a handler that has selected another database.
"""
