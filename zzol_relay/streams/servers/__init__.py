"""The connections to Redis: one server, Sentinel or a cluster, for threads and for asyncio."""
