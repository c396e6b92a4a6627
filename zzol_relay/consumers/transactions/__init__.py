"""The steps inside a consumer's transaction, which give each event its effect once and in order.

1. ``transaction``: locks the checkpoints, reads the inbox, follows the plan, and writes both. It uses the ``stores``.
2. ``plan``: decides which events are applied, ignored, or wait for an earlier one. ``sequence_check`` has its rules.
3. ``savepoint``: rolls back a handler that fails, and detects whether the transaction has ended meanwhile.
4. ``sharing``: decides whether the next handler may use the same transaction.
"""
