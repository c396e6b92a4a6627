"""What the server does to clients. See ``docs/clients/subscriptions.md``.

A *directive* is a control command to all hubs about a user or a client: subscribe, unsubscribe, disconnect, refresh,
block or unblock. In Redis and in the log it is called ``order``, which other releases and operators rely on.

1. ``directives``: announces them in Redis, and executes those that this hub receives, also its own.
2. ``server_subscriptions``: subscribes a client because of its token, its personal channel or a directive.
3. ``last_events``: sends a client the events that were committed before it is removed.
4. ``unconfirmed``: records the directives that went into a dead connection, so that the next one gets them again.

``hub/redis/announcements.py`` carries directives. ``hub/redis/user_table.py`` keeps those that last, such as blocks.
"""
