"""The steps inside a consumer's transaction, which ensure that each event takes effect once and in order.

1. ``adapter``: begins and commits the transaction, on a thread or in a greenlet.
2. ``transaction``: locks the checkpoints, reads the inbox, executes the plan, and then updates the inbox and
   checkpoints. ``stores`` bundles the storage objects that it uses. A single event that is next in its channel needs
   no plan (``Transaction.apply_if_next``) and no savepoint. ``consumers/sql/reservation.py`` explains why it still
   takes effect exactly once.
3. ``planned_batch``: handles every other batch. ``plan`` decides whether each event is applied, is ignored, or waits
   for an earlier one, using the rules in ``sequence_check``.
4. ``savepoint``: rolls back a failed handler's changes, and detects whether the transaction ended during the call.
5. ``sharing``: decides whether the next handler may use the same transaction.

The end of a handler
--------------------

A handler is ordinary Python: it may leave tasks and threads running, and keep its session or its objects. Five rules
hold regardless, for live events and replays, and for lone events and shared transactions. Every SQLAlchemy handler runs
inside ``Savepoints.around_handler``, which applies them.

1. **The relay never uses a connection that the handler's tasks or threads are still using.** It closes the ``gate``,
   waits up to ``database_timeout`` for the operations in progress, and closes open streams. If the time runs out, it
   discards the connection, and the batch's other events run again without losing an attempt. A damaged connection never
   returns to the application's pool. ``guard`` connects the session and its connections to the gate.
2. **Once a handler has ended, nothing more is written or recorded through its session.** It has ended when it has
   returned, and its flush and ``before_commit`` listeners have run. A later write raises an error, which is logged too.
   Late reads still work, and so do writes in an explicit ``begin()``. See ``late_use``.
3. **A failed attempt leaves nothing behind,** even in ORM objects that the application keeps (``objects``). The
   session, its transaction and its connection refuse ``commit()`` and statements that commit. A commit in a stored
   procedure can only be detected afterwards, and a failure is then not retried.
4. **A handler's own failure is not an outage.** If its code cancels a statement, SQLAlchemy closes the connection, but
   the handler's error is still stored and uses an attempt. The exception is a handler that merely gave up waiting,
   because a slow database must never cost attempts. See ``SessionGuard.check``.
5. **The relay's own statements ignore the handler's execution options.**

The relay's statements are the only ones that run while the gate is closed. A late read therefore runs either inside a
later handler's savepoint or after the commit, so a deadlock in it can't roll back the transaction unnoticed.
"""
