"""What hubs read and keep in Redis.

1. ``history``: the past entries of a room. ``quiet_channels`` proves that a room had none.
2. ``registry``: a hub's heartbeat and members. It writes a ``member_table`` for each shard.
3. ``announcements``: joins, leaves, and directives to all hubs. A ``user_table`` keeps those that last.
4. ``member_sweeper``: removes the members of dead hubs.
5. ``inbox``: takes a client's command to the hub that has its connection.
6. ``directory``: what an operator sees of hubs and their members.
7. ``consumer_progress``: which entries a consumer has acknowledged, for snapshots.

The scripts are ``quiet_channels.lua``, ``registry.lua``, ``user_table.lua`` and ``inbox.lua``.
"""
