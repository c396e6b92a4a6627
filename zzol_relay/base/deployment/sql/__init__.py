"""The state that the processes of a deployment share in the database.

1. ``instances``: their heartbeats. ``heartbeat`` has the fields of one.
2. ``layouts``: the shards and the retention of each stream.
3. ``durable_streams``: the epochs of durable streams, and how long their rows are kept.
4. ``pauses``: what is paused.
"""
