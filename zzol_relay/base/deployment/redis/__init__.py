"""What every process does in Redis in the background.

1. ``layout_cache`` and ``layout_cache.lua``: cache the shard counts, for processes that cannot query the database.
2. ``deployments``: who else uses this key prefix.
3. ``trimming`` and ``trimming.lua``: set the retention of shards. ``trim_when_full`` frees memory.
"""
