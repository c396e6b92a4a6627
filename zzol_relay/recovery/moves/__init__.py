"""Decide which Redis the deployment publishes to, and move the deployment from one Redis to another.

The database records which Redis is *current*. A process connected to any other Redis still records events, but doesn't
publish them, poll or repair losses. Its Redis takes over in any of these cases:

- All live processes use it. A killed process counts as live for 30 seconds.
- It has a worker, and the current Redis has had none for 30 seconds.
- No Redis has a worker, the current Redis has had none for 30 seconds, and no live process uses the current Redis.

The time without a worker is measured from when a worker last polled, wrote a heartbeat or deregistered, so an outage of
the current Redis doesn't count toward it. After a takeover, the loss check fills the new Redis as if it had lost data.
Moving back to a former Redis therefore works like any other move.

A Redis that becomes current again may still hold the sequence numbers of undone events. The database therefore stores
the time of the move. For events published before that time, the repair doesn't accept a sequence number as proof that
this Redis received them.

Two rules keep the deployment from flapping: a process writes its heartbeat before it takes over, and database outages
don't count toward heartbeat timeouts. The database also lists former Redis servers as ``retired``. That list doesn't
affect takeovers. It tells a process that was left behind from one that waits for a move.

**Files**

1. ``redis_choice``: the takeover rules, as pure functions.
2. ``current_redis``: applies the rules in every process and performs the move.
3. ``recovery/failover/sql/store.py``: stores which Redis is current. ``recovery/failover/redis/counters.py`` stores
   each server's ID in Redis.
4. ``base/redis/fences.py``: starts new epochs in the Redis that takes over.
"""
