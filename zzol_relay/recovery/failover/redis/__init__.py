"""The Redis commands of ``zzol_relay.recovery.failover``. Synchronous; thread-safe.

- ``counters`` and ``counters.lua``: the counters of all origins, and the id of this Redis.
- ``shards`` and ``setback.lua``: read the recorded entries of a shard, and close and open it.
"""
