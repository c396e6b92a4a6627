"""Retries and dead letters for consumers.

1. ``failure_policy``: chooses between a retry, a rejection and a dead letter. ``transient_errors`` identifies the
   errors that don't use up an attempt.
2. ``failure_recorder``: stores failed attempts for operators to inspect.
3. ``replayer``: handles the dead letters that operators replay. ``replay_queue`` finds them and tracks postponed ones,
   ``replay_scheduler`` and ``replay_lanes`` divide them among transactions, and ``unfinished_calls`` detects those that
   crash the process. ``replay_attempts`` is its interface to ``handler_replays`` and ``consumers/calls/replays.py``.
4. ``give_up``: calls the consumer's ``on_give_up`` callback after an event's last attempt, or after ``GiveUp``.
   ``refunds`` keeps a task from both paying and refunding.
5. ``stops``: gives back the attempts that a graceful stop has interrupted.

When a handler fails:

1. Its savepoint is rolled back, and the preceding events are committed. If the whole transaction has failed,
   ``Execution._after_rollback`` takes over.
2. ``FailurePolicy.after_failure`` decides what happens next, using the entry's delivery count as its attempt count.
3. For a retry, ``Lanes.release_batch`` keeps the entry at the front of its lane and delays only that lane.
   ``ConsumerRunner._count_redelivery`` counts the next attempt.
4. After the last attempt, ``Transaction.dead_letter`` records the event in the inbox, in a new transaction. By default,
   the channel then continues with its next event. A ``RejectedError`` is never retried: ``Transaction.reject``
   records the event right away, without creating a dead letter.

If a handler keeps crashing its process, each takeover counts as a delivery. After a few deliveries,
``CrashIsolation.exclusive`` runs the entry separately from other suspected entries. Once its attempts are exhausted,
``FailurePolicy.give_up`` turns it into a dead letter.
"""
