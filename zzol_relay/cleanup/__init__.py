"""Deletes old rows once a day, so that the relay's tables do not grow for ever.

1. ``job``: when the cleanup runs, and in which process. An hourly job makes up for a run that was missed.
2. ``cleanup/sql/store.py``: a method for each table, which selects the rows to delete. Its ``OldRows`` walks through
   the tables where all streams keep their rows equally long.
3. ``cleanup/sql/sweep.py``: walks through the two large tables without reading the rows that stay.
4. ``base/database/by_key.py``: deletes the rows that they have found, and locks no others.
5. ``pace``: the cleanup's duty cycle, for ``status``. ``cleanup/sql/pace.py`` stores it.

**Design decisions.**

- *It is a feature of its own,* because it deletes the rows of the outbox, of consumers and of the base alike.
- *The loss check comes first.* A published row is the only copy of an event that Redis has lost. So the cleanup keeps
  the rows that the check has not looked up, and those that consumer groups still need. See ``recovery/losses``.
- *An error ends only the cleanup of its table.* So no table may rely on its position in the order. The inbox looks its
  events up in the outbox, and the start positions of consumers stay if the outbox has failed.
"""
