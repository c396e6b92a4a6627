"""Which Redis the deployment publishes to, and how it moves to another one.

The database names the Redis that is *current*. A process on another one records events, but publishes, polls and
repairs nothing. It takes over when all live processes use its Redis, or when its Redis has a worker and the current
one has had none for 30 seconds. The loss check then fills its Redis as if that had lost data, so a move back is a move
like any other. The 30 seconds count from when a worker last polled, wrote a heartbeat or deregistered, so an outage of
the current Redis does not use them up. A killed process counts as live for 30 seconds.

A Redis that becomes current again may still have the sequences of undone events. So the database stores the time of the
move, and the repair does not take a sequence as proof that this Redis has had an event from before it.

Two rules keep the deployment from flapping: a process writes its heartbeat before it takes over, and nobody counts as
silent while the database is unavailable. The database also lists the servers that were left as ``retired``. That
decides no move here, but release 1.0.0 reads it.

**The files.**

1. ``redis_choice``: the rules for which Redis wins, as pure functions.
2. ``current_redis``: applies them in every process, and makes the move.
3. ``recovery/failover/sql/store.py``: stores the current Redis. ``recovery/failover/redis/counters.py`` has its id.
4. ``base/redis/fences.py``: begins new epochs in the Redis that takes over.
"""
