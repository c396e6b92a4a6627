"""The steps inside a consumer's transaction, which give each event its effect once and in order.

1. ``adapter``: begins and commits the transaction, on a thread or in a greenlet.
2. ``transaction``: locks the checkpoints, reads the inbox, follows the plan, and writes both. It uses the ``stores``.
3. ``plan``: decides which events are applied, ignored, or wait for an earlier one. ``sequence_check`` has its rules.
4. ``savepoint``: rolls back a handler that fails, and detects whether the transaction has ended meanwhile.
5. ``sharing``: decides whether the next handler may use the same transaction.
"""
