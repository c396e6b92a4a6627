"""The SQL of consumers.

1. ``inbox``: which events a consumer has handled. ``lone_event`` is its fast path.
2. ``dead_letter_queue``: those that it could not handle. The package ``dead_letters`` shows them to operators.
3. ``groups``: which consumer groups exist, in case Redis loses them.
4. ``bookmarks``: its committed offsets, from which it reads again after a lossy failover.
5. ``isolation`` and ``savepoints``: the statements around a transaction, and around each handler.
6. ``routing``: their connection, if the handler's session has several.
7. ``server_sessions``: kills the database session of a handler that has timed out.
8. ``replay_connection``: holds the locks of a webhook's replay during its request.
"""
