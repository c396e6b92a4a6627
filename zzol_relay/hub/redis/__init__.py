"""The hub's Redis commands, scripts and data structures.

1. ``history`` reads a room's past entries. ``quiet_channels`` records ranges in which a room had no entries.
2. ``registry`` writes a hub's heartbeat and members, using one ``member_table`` per shard.
3. ``announcements`` carries joins, leaves and directives (control commands) between hubs. ``user_table`` stores
   directives that have a lasting effect, such as blocks (``block_copies``). ``confirmations`` tells the sender
   of a kick when every hub has executed it.
4. ``member_sweeper`` removes the members of dead hubs.
5. ``inbox`` routes a client's command to the hub that holds its connection.
6. ``directory`` lets operators list hubs and their members.
7. ``consumer_progress`` reads which entries a consumer has acknowledged, for use in snapshots.

The Lua scripts are ``quiet_channels.lua``, ``registry.lua``, ``user_table.lua`` and ``inbox.lua``.
"""
