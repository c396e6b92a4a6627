"""The keys, the connections, and the scripts that features share. A feature has its own in its folder ``redis``.

1. ``keys``: the names of keys, and the shard of a channel.
2. ``entry``: what is in a stream. ``info`` and ``stream_state.lua``: what Redis says about one.
3. ``formats`` and ``check_format.lua``: which stored data this release reads.
4. ``epochs`` and ``epochs.lua``: how writers and readers notice that Redis has lost data. ``fences`` begins a new epoch
   on purpose.
5. ``scripts``: reads a Lua script, and what it includes: ``formats.lua``, ``entry_ids.lua``, ``entry_states.lua`` or
   ``channel_state.lua``.
6. ``connections``: the connections, and what errors mean. ``untraced_client`` keeps their commands out of traces.

Only commands of Redis 7.0 are used, here and in all features. So the same code runs on every supported Redis and
Valkey.
"""
