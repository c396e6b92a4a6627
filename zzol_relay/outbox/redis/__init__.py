"""What the outbox does in Redis.

1. ``publisher``: publishes recorded events. ``outcome`` is the result for each.
2. ``publish.lua``: adds an event once and in order. ``publish_script`` reads it, also for direct events.
3. ``forget.lua``: shortens the TTL of an event's deduplication key when its row is marked as published.
"""
