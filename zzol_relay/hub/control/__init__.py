"""Server-side control of connections and subscriptions. See ``docs/clients/subscriptions.md``.

A *directive* is a control command that is broadcast to all hubs and targets a user or a client: subscribe, unsubscribe,
disconnect, refresh, block or unblock. Redis data and log messages call it an ``order``. That name must stay, because
other releases and operators rely on it.

1. ``directives`` broadcasts directives through Redis, and executes those that this hub receives, including its own.
2. ``server_subscriptions`` subscribes a client to its personal channel and to channels named by a token or directive.
3. ``last_events`` delivers already committed events to a client before it is removed.
4. ``unconfirmed`` records directives sent to a dead connection, so that they apply to the user's next connection.

``hub/redis/announcements.py`` transports directives. ``hub/redis/user_table.py`` stores persistent ones.
``hub/blocks`` decides who is blocked.

These rules hold for any combination of calls and reconnects, on any hub. "Later" refers to the order in Redis.

- **The later of a subscribe and an unsubscribe wins,** even if the earlier one is still waiting or retrying.
- **A block holds until it ends:** it expires, is lifted, or is replaced by another block. No token, subscribe or
  reconnect gets around it, and the stored subscriptions that it ended don't come back afterwards.
- **A removal holds across reconnects,** within the limits that the manual documents. After a user is unsubscribed, a
  reconnect neither restores their stored subscription nor resumes one whose end the client missed. A removal isn't a
  block: the client may subscribe again on purpose, and a new connection gets its personal and token channels.
- **An expiry ends on time.** The latest ``Hub.subscribe`` sets the expiry of a subscription that this method created.
  It never puts an expiry on a client's own subscription or on one from a token.
- **Earlier events arrive before a directive removes a client,** for up to ``kick_wait``. Later events don't, because
  the caller waits until every hub has confirmed the removal. A callback that the removal might wait for is exempt.
  The caller doesn't wait for a hub whose heartbeat has expired, so ``hub/stalls.py`` makes that one skip both.
"""
