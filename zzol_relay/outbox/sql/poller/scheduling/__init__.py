"""Chooses the rows that a claim tries, and moves those that wait. It only saves time: no guarantee depends on it.

``scheduler`` is the one object that the poller sees, through ``interface``. Each other module removes one cost:

- ``due_rows``: an idle poll would read the index entries of all recently published rows.
- ``postpone``: rows that wait for their predecessors would fill every batch.
- ``requeue``: a retry would come only after the whole backlog, and so would the rest of its channel.
- ``new_rows``: a new event would wait for the backlog of other channels.
- ``outage_backoff``: a shard or an event that times out would delay all others.

So a fault during a drain costs a few batches, whatever the backlog's size. These modules write only ``due_at``.
"""
