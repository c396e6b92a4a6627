"""Synchronous and asyncio connections to standalone Redis, Sentinel and Redis Cluster.

1. ``url`` parses and validates ``redis_url``.
2. ``errors`` classifies error replies and exceptions.
3. ``sync_client`` provides synchronous clients, and ``cluster`` picks the right one for a key.
4. ``async_client`` provides asyncio clients, and ``node_clients`` keeps one per server. ``sockets`` opens their
   connections, and ``tls_contexts`` caches their certificates. ``shared_client`` combines concurrent calls.
5. ``sentinel`` and ``failovers`` find the new primary after a failover. ``lookups`` shares the queries for a
   server's address between asyncio connections.
6. ``gate`` cuts a relay off from Redis.
7. ``redis_py_versions`` hides the differences between redis-py versions.
"""
