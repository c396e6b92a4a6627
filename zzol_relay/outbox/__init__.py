"""Record an event in the caller's transaction, publish it after the commit, and poll for what is left.

An event's path from ``record()`` to its stream, file by file:

1. ``recorder``: checks the event. ``outbox/sql/writer.py`` adds its row in your transaction, with a number from
   ``outbox/sql/sequences.py``. ``repeated_ids`` explains an id that was used before. ``unflushed_keys`` warns of a
   channel such as ``room:None``, and ``loop_locks`` refuses a lock that would deadlock an event loop.
   ``lock_waits`` warns of a channel that stays locked while others wait.
2. ``transactions``: finds out whether that transaction was committed. ``sessions`` tells it how a Session has ended,
   and ``routed_sessions`` refuses one that has written your data on another connection. ``missing_commit`` warns of one
   that records after its last commit. Both track statements with ``writes``.
3. ``after_commit``: publishes the event right then, and has its row marked as published a moment later. ``waiters``
   lets the commit wait for that.
4. ``poller``: claims the rows that are left, and publishes them in batches. ``ordering`` says which may go, and
   ``outbox/sql/poller/claim_query.py`` is the claim itself.
5. ``delivery``: sends events to Redis and marks their rows, for both of them. It returns a ``delivery_result``.
6. ``outbox/redis/publisher.py``: calls ``outbox/redis/publish.lua``, which adds each event once and in order.
7. ``circuit_breaker``: suspends both while Redis is unavailable.

When the poller runs, and what it takes:

1. ``poller_lease``: chooses the one process that polls.
2. ``waker``: notifies it that rows are due.
3. ``holds``: decides which rows wait: those of paused streams, broken shards and blocked channels.
   ``outbox/sql/poller/scheduling`` chooses among the others.
4. ``stale_lease_recovery``: takes back the claims of dead pollers.

``outbox`` makes all of these, and lists their jobs. ``scheduled`` moves delayed events to the outbox when they are due.

The outbox imports no other feature. ``safeguards`` is the one place where ``recovery`` plugs in, for a Redis or a
database that has lost data. Old rows are deleted by ``cleanup``.

**To let another kind of row wait,** describe it in ``Hold`` (``outbox/sql/poller/parking.py``), in SQL and in
Python. Then return it from ``Holds.shared``, and let ``may_have_shared`` know its cause. The commit, the wake query and
the poller then leave it alone, and later events of its channel wait behind it. When the cause is gone, call
``Outbox.resume``. A new reason belongs in ``DeferReason``, and operators need a finding in ``operations/diagnosis``.

**Design decisions.** Those of a single part are in its file, above all in ``after_commit``, ``poller`` and
``poller_lease``.

- *Your code chooses between two ways to send.* The other one is ``direct``. A player's tap changes no table. A row and
  a commit for each one would only make it slow.
- *No transaction is open while the relay talks to Redis.* The poller claims rows and commits, sends them, and marks
  them in a second transaction. Otherwise an outage of Redis would block the database's connections.
- *The order comes from sequence numbers, not from row ids.* A row with a lower id can be committed later.
- *Events are sent at least once, and duplicates are recognised* by the event's id: by Redis, and by ``consumers``.
- *A sequence number that was used before is a suspicion.* The event waits while ``recovery/failover`` finds out
  whether the database has lost commits. It becomes a dead letter only if another deployment uses the stream.
- *Leases and due times in the database follow the database's clock,* so the clocks of your hosts need not agree.

**Parked rows** stay PENDING, with a ``due_at`` of 1 January 2024.

Terms:

- settle: mark a sent event's row as PUBLISHED. A row is *settled* once it is published or discarded.
- hold: a rule that keeps rows from being sent: a paused stream, a broken shard, or a dead letter's channel.
- parked: given a fixed ``due_at`` in the past, so that claims can skip the row while it must wait.
"""
