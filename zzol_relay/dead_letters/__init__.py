"""Dead letters are events that have failed their last attempt. This package lists, replays and discards them.

There are two kinds. ``base/retry_policy.py`` has the backoff of both, and decides which attempt is the last.

- *The outbox could not publish the event.* ``outbox/sql/poller/claims.py`` sets its row to ``DEAD_LETTER``. After a
  replay, the poller claims it like any other row.
- *A consumer could not handle it.* ``consumers/failures/failure_policy.py`` decides that, and
  ``consumers/sql/dead_letter_queue.py`` stores a copy. After a replay, ``consumers/failures/replayer.py`` handles it.

Read in this order:

1. ``api``: ``relay.dead_letters`` and ``relay.consumer_dead_letters``. ``cli/dead_letters.py`` has their commands.
2. ``sql/failure_list.py``: the queries of both kinds. ``FailureList.move`` replays or discards.
3. ``sql/outbox_list.py`` and ``sql/consumer_list.py``: what is special about each kind.

**Design decisions.**

- *A replay delivers nothing itself.* It sets rows to ``PENDING``, in one transaction with its audit entry. The UPDATE
  checks the status again, because another operator may have moved a row.
- *The outbox and the consumers write their own dead letters,* in the transaction that ends the claim or writes the
  inbox. So no feature imports this package, and you can read the delivery of an event without it.
"""
