"""The SQL of the outbox, in the order of an event's lifecycle.

1. ``writer``: inserts the row in the application's transaction. ``sequences`` gives it its number in its channel.
   ``waiting_events`` keeps the events of ``record_at_commit()`` until then.
2. ``procedures.sql``: the stored procedures, which record events for other languages. ``procedures`` installs them,
   and ``procedure_script`` prints the SQL for that. ``procedure_grants`` has what a restore does to them.
3. ``wake_query`` and ``binlog``: notice rows that no process publishes after their commit.
4. ``poller``: claims rows, and marks them as published or failed.

``prepared`` compiles the statements of the hot path only once.
"""
