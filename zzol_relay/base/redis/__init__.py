"""Redis keys, connections and Lua scripts shared by all features.

Feature-specific Redis code lives in each feature's own ``redis`` package. Read this package in the following order:

1. ``keys`` names the Redis keys and assigns channels to shards.
2. ``entry`` represents a stream entry. ``info`` and ``stream_state.lua`` read stream and consumer group metadata.
3. ``formats`` and ``check_format.lua`` check that this release can read the stored data.
4. ``epochs`` and ``epochs.lua`` let publishers and readers detect Redis data loss. ``fences`` forces a new epoch.
5. ``scripts`` loads Lua scripts and expands their includes: ``formats.lua``, ``entry_ids.lua``, ``entry_states.lua``,
   ``count_groups.lua``, ``channel_state.lua`` and ``permissions.lua``.
6. ``connections`` connects to Redis and classifies errors. ``untraced_client`` keeps our commands out of traces.

The whole library uses only commands available in Redis 7.0, so the same code runs on every supported version of Redis
and Valkey.
"""
