"""Reads new entries for subscriptions, hubs, projections and requests.

1. ``subscription``: who listens to which shards.
2. ``subscriptions/redis/reader.py``: reads many shards over one connection.
3. ``shard``: the read position in one shard. It decides what is new, and what was lost.
4. ``seen_events``: recognises events that come again after a repair.

One connection reads all shards, except in a cluster. Redis cannot add a shard to a read that is waiting. So each read
also names a private key, and the process writes to that key to end the read early.
"""
