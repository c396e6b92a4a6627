"""What hubs read from the database.

1. ``channel_log``: the past events of a durable channel.
2. ``snapshots``: the application's state of a channel, and which events are in it.
"""
