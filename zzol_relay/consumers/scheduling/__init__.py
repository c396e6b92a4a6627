"""Decides which entries a consumer's workers handle next. A lane is a channel's queue.

1. ``lanes``: the scheduler, with the ready queue and the backoff timers. ``lane_state`` has the state of one lane.
2. ``lane_buffer``: bounds the memory of all lanes.
3. ``lane_batches``: the entries that a worker takes from one lane, and their result.
4. ``batching``: how many lanes share a transaction, and when the shards are read.
5. ``deferred_lanes``: collects the lanes that have only ignored events.
6. ``retry_slots``: keeps retries from taking all workers. A *retry slot* is the right to use one for a retry.
7. ``crash_isolation``: runs entries that may have crashed a process one at a time.
8. ``own_channels``: the channels whose replays this process may send to a webhook.
9. ``drain``: lets a webhook's requests end before their shard moves.
"""
