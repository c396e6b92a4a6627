"""What hubs read from the database, and write to it.

1. ``channel_log``: the past events of a durable channel.
2. ``snapshots``: the application's state of a channel, and which events are in it.
   ``positions`` reads where a channel stands, in the application's transaction.
   ``consumer_types`` reads which events the consumer of a snapshot ignores.
3. ``visits``: joins and leaves as recorded events.
"""
