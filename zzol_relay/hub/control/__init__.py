"""What the server does to clients. See ``docs/clients/subscriptions.md``.

A *directive* is a control command to all hubs about a user or a client: subscribe, unsubscribe, disconnect, refresh,
block or unblock. In Redis and in the log it is called ``order``, which other releases and operators rely on.

1. ``directives``: announces them in Redis, and executes those that this hub receives, also its own.
2. ``server_subscriptions``: subscribes a client because of its token, its personal channel or a directive.
3. ``last_events``: sends a client the events that were committed before it is removed.
4. ``unconfirmed``: records the directives that went into a dead connection, so that the next one gets them again.

``hub/redis/announcements.py`` carries directives. ``hub/redis/user_table.py`` keeps those that last, such as blocks.

- **Server-side subscriptions.** A client connects only when it has entered them all, so without Redis it gets a
  temporary error. Callbacks see ``member.by_server``. The client gets joins only with ``joins = "always"``, error 105
  if it subscribes itself, and close code 3010 after a loss on a non-durable stream. An ``EventSource`` has none, and a
  kick from one of its channels ends it.
- **A kick** waits up to ``kick_wait`` for earlier events, but not for a paused stream or a database that is down. A
  blocked or disconnected client cannot publish meanwhile. An offline client misses them, so use its personal channel.
  ``member.unsubscribe()`` and ``client.disconnect()`` act at once, on one connection.
- **Without a pong** within a second, ``subscribe`` applies to the user's new connections for up to 24 hours. After an
  ``unsubscribe`` at offset 7, a resume from 7 or less gets error 103 once; with ``getState`` only below 7, where a new
  subscription starts. Both are lost if the hub is killed within that second.
"""
