"""The SQL of ``zzol_relay.recovery.failover``.

- ``store``: which database this is, its timeline, and its current Redis.
- ``undone``: compares entries with the outbox, and lists those that are undone.

``operations/sql/undone.py`` shows that list to operators.
"""
