"""Reads new entries for subscriptions, hubs, projections and requests.

1. ``subscription``: who listens to which shards.
2. ``reader``: reads many shards over one connection.
3. ``shard``: our place in one shard. It decides what is new, and what was lost.
4. ``seen_events``: recognises events that come again after a repair.
"""
