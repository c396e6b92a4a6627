"""List, replay and discard dead letters: events that failed their final attempt.

There are two kinds of dead letter. For both, ``base/retry_policy.py`` defines the backoff and decides when to give up.

- *The outbox couldn't publish the event.* ``outbox/sql/poller/claims.py`` marks the event's row as ``DEAD_LETTER``.
  After a replay, the poller claims the row like any other.
- *A consumer couldn't handle the event.* ``consumers/failures/failure_policy.py`` gives up on the event, and
  ``consumers/sql/dead_letter_queue.py`` stores a copy. After a replay, ``consumers/failures/replayer.py`` passes the
  copy to the handler.

Read in this order:

1. ``api``: ``relay.dead_letters`` and ``relay.consumer_dead_letters``. The CLI commands are in ``cli/dead_letters.py``.
2. ``sql/failure_list.py``: the queries that both kinds share. ``FailureList.move`` implements replay and discard.
3. ``sql/outbox_list.py`` and ``sql/consumer_list.py``: the behavior specific to each kind.
4. ``job``, ``sql/jobs.py`` and ``sql/job_results.py``: the record of each action, with an outcome for every letter.
5. ``audit_log`` and ``messages``: summaries of the audit log and of errors, for display.

**Design decisions.**

- *A replay doesn't deliver anything itself.* It only marks rows as ``PENDING`` and writes an audit entry in the same
  transaction. The UPDATE rechecks the status, because another operator may already have replayed or discarded a row.
- *Outcomes are stored, not computed from the letters,* which later actions change and the cleanup deletes. The
  transaction that ends an attempt stores its outcome through ``base/database/job_items.py``.
- *The outbox and the consumers write their own dead letters,* in the transaction that releases the claim or updates the
  inbox. The delivery code therefore doesn't import this package, and can be understood without it.
"""
