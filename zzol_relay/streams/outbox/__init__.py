"""What the outbox does in Redis.

1. ``publisher``: publishes recorded events. ``outcome`` is the answer for each.
2. ``verification``: asks later whether they are still there.
3. ``database_marks``: notes how far the database has come, to notice if it is restored.
"""
