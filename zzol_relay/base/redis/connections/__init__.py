"""The connections to Redis: one server, Sentinel or a cluster, for threads and for asyncio.

1. ``url``: what ``redis_url`` may say.
2. ``errors``: what a reply or an exception means.
3. ``sync_client``: connections for threads. ``cluster`` chooses the one for a key.
4. ``async_client``: connections for asyncio. ``node_clients`` keeps one for each server.
5. ``sentinel`` and ``failovers``: finding the primary again.
6. ``redis_py_versions``: the differences between versions of redis-py.
"""
