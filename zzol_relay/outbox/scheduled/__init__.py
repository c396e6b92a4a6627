"""Scheduled events: ``relay.record(..., at=...)``. When one is due, it is recorded like any other event.

1. ``outbox/scheduled/sql/store.py``: keeps the event in ``outbox_scheduled``, in your transaction. It also cancels it.
2. ``job``: checks for due events, in the process that polls.
3. ``outbox/scheduled/sql/due_events.py``: moves them to the outbox.
4. ``busy_channels``: decides when they queue for a channel that another transaction has locked.

**Design decisions.**

- *An event gets its sequence and its shard when it is due.* So it holds up no other event of its channel until then.
- *One transaction records the event and ends its scheduled row.* So a crash neither loses it nor records it twice.
- *Locked channels have a job of their own.* So a long transaction in one channel does not delay the others.
"""
