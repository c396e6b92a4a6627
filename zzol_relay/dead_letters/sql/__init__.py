"""The SQL that lists, replays and discards dead letters.

1. ``failure_list``: the shared queries. ``error_groups`` and ``error_causes`` group the rows by error and by cause.
   ``row_ids`` checks the IDs that callers pass, and ``older_letters`` finds the letters that hold back a replay.
2. ``outbox_list`` and ``consumer_list``: the two kinds of dead letter.
3. ``pending_replays``: replayed dead letters that their consumers haven't handled yet.
4. ``resolved_list``: consumer dead letters of any status, for listing only.

``operations/sql/retries.py`` and ``operations/sql/undone.py`` use the same queries for other failed events.
"""
