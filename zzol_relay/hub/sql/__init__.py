"""The hub's database queries.

1. ``channel_log`` reads a durable channel's past events.
2. ``snapshots`` reads the application's state for a channel, and determines which events it includes.
3. ``positions`` reads a channel's current position within the application's transaction.
4. ``consumer_types`` determines which event types are ignored by the consumer that maintains a snapshot's state.
5. ``visits`` writes joins and leaves as recorded events.
6. ``blocks`` stores blocks (bans).
"""
