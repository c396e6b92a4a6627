"""Deployment-wide state stored in the database.

1. ``instances`` stores process heartbeats, and ``heartbeat`` defines their fields.
2. ``layouts`` stores each stream's shard count and retention period.
3. ``durable_streams`` stores the epochs of durable streams, and how long the outbox keeps each stream's rows.
4. ``pauses`` stores the active pauses.
5. ``usage`` reads which streams the database uses, and whether it has delivered events before.
6. ``announcements`` stores each version of a consumer's declaration.
"""
