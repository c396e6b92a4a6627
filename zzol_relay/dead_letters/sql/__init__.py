"""The SQL that lists, replays and discards dead letters.

1. ``failure_list``: the queries of a list. ``error_groups`` and ``error_causes`` group its rows.
2. ``outbox_list`` and ``consumer_list``: the two kinds of dead letters.
3. ``pending_replays``: the replays that wait for their consumers.

``operations/sql/retries.py`` and ``operations/sql/undone.py`` use the same queries for other failed events.
"""
