"""The Redis operations used by consumers.

1. ``group``: reads and acknowledges the entries of one shard.
2. ``shard_lease.lua``: ensures that only one group member reads a shard at a time.
3. ``member_lease.lua``: gives each member a unique name.
4. ``trim.lua``: deletes old entries that every group has handled.
5. ``stream_head``: tells how many entries a group has missed. ``scan.lua`` looks through the entries that remain.
"""
