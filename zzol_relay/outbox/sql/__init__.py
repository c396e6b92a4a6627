"""The outbox's SQL, listed in the order of an event's lifecycle.

1. ``writer`` inserts the outbox row in the application's transaction, with a sequence number from ``sequences``. If
   other statements come between ``record()`` and the commit, ``staging`` keeps the event until then.
2. ``procedures.sql`` defines the stored procedures that record events from other languages. ``procedures`` installs
   them, ``procedure_script`` generates an installation script, and ``procedure_grants`` deals with the grants that are
   lost when a dump is restored.
3. ``wake_query`` and ``binlog`` detect rows that no process is going to publish right after the commit.
4. ``poller`` claims rows and marks them as published or failed.

``prepared`` caches compiled statements for the hot path.
"""
