"""The way back of an event that Redis has lost:

1. ``loss_check``: compares the published rows with Redis.
2. ``known_markings``: lets it prove a whole batch with a few entries.
3. ``repair``: gives the missing rows to the poller again, or leaves them to the operator.
4. ``gaps``: keeps new events from overtaking them.

``restore_check`` is for the opposite case: the database has gone back, and Redis has not. The SQL of all these is in
``database/outbox/losses``, and the commands for Redis are in ``streams/outbox``.
"""
