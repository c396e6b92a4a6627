"""Converts the data of the pre-release (commit 676a3a6, before 0.1), once, as a part of ``migrate``.

Any step can be interrupted and run again.

1. ``steps``: the order of the work, and what is checked before it.
2. ``formats``: how keys, entries and entry ids are converted.
3. ``survey``, ``shards`` and ``memories`` (deduplication keys): the work in Redis, through ``redis_link``.
4. ``tables`` and ``rows``: the work in the database.

``left_behind`` and ``old_entries`` save the entries in Redis if the old tables were dropped instead.

The SQL and the Redis commands are here, not in ``base`` or a feature, so that those know one format only.
"""
