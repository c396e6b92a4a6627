"""The tables, the connections, and the SQL that several features share. A feature has its own in its folder ``sql``.

1. ``tables``: what is stored, and why. ``row_status`` has the states of an event's row.
2. ``connections``: the connections, and what errors mean. ``dialect``: where MySQL, MariaDB and SQLite differ.
3. ``leases``: work that only one process does at a time.
4. ``failures``: what all lists of failed events share. ``audit``: the log of what operators did.
5. ``identity``: the id of a deployment.
6. ``migrate``: installs the tables. ``early_tables`` recognises those that have to be converted.
7. ``sqlalchemy_private`` and ``driver_private``: the private parts of those libraries that the relay needs.

**What ends each wait,** by default:

- A login: 5 s for each step, or ``connect_timeout``. A DNS lookup: the resolver, and in asyncio ``redis_timeout``.
- The relay's pool and statements: ``database_timeout``. The server allows a second more, but MySQL limits only SELECT.
  A locked row or table gets five tries of 5 s, or of half that timeout if this is less.
- The locks of a relay whose host has failed: 10 s on MariaDB, 70 s on MySQL, 2 s for a channel, and 70 s for
  ``migrate`` and ``reshard``. On your engine: ``wait_timeout`` (8 hours), MariaDB's ``idle_transaction_timeout`` (none)
  or the server's TCP keepalive (over 2 hours).
- A statement of ``migrate``: 24 hours, for large tables. One of ``sql-api install``: 90 s. Both wait 60 s for a table
  or for each other. ``reshard`` waits 1 s for another one. The binary log: 3 s without a heartbeat.
- A locked checkpoint: the consumer tries again within 2 s. A replay, a rejection and a dead letter wait 2 s.
- A connection of your engine: ``pool_timeout`` for the relay's share and again for the pool, then the driver's
  timeouts.
- A statement of a handler or a snapshot: ``database_timeout`` if the relay got a URL. Otherwise your ``read_timeout``,
  or TCP keepalive once the server has been gone for ``database_timeout``. A proxy answers those probes itself, and
  systems other than Linux take minutes to give up an unacknowledged statement.
"""
