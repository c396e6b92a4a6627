"""Keep consumers correct after the database or Redis has lost data. Other packages import ``safeguards``.

1. ``bookmark``: detects that the consumer's own commits were lost, and rewinds to the committed offset.
2. ``undone``: skips events whose producer's commit was lost.
3. ``repaired``: handles entries that were republished after Redis data loss.
4. ``fetcher``: used by the shard reader to fetch events from the outbox if their entries left Redis too early.
"""
