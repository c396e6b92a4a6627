"""What all lists of failed events share.

1. ``failed_attempts``: records each failure.
2. ``failure_list``: the queries of a list, with ``error_groups`` and the ``error_causes`` above them.

The lists themselves are elsewhere:

- ``operations/sql/retries.py``: the events that will be tried again.
- ``outbox/sql/dead_letters.py`` and ``consumers/sql/dead_letter_list.py``: those that will not.
- ``operations/sql/pending_replays.py``: the replays that wait for their consumers.
- ``recovery/failover/sql/undone_list.py``: the events whose commits the database has lost.
"""
