"""Preserve the outbox's guarantees when Redis or the database loses data.

On its own, the outbox assumes that neither server ever loses data. Each subpackage handles one case in which that
assumption fails, and has its own design note:

1. ``losses``: Redis has lost events. Their outbox rows are reset to pending, and the poller resends them.
2. ``failover``: the database has lost commits. The Redis entries from those commits are listed as undone, and readers
   are notified.
3. ``moves``: the deployment switches to another Redis, which is then filled from the outbox as if it had lost data.

The ``recovery`` module wires up the first two and runs their checks in the leader (the process that polls). It plugs
into the outbox through ``outbox/safeguards.py``, so the outbox imports nothing from this package. Recovery isn't
optional, though: every ``Relay`` has it.

In every process, ``app/deployment_view.py`` identifies the database and the Redis that the process is connected to.
``partners`` finds other databases that deliberately publish to the same Redis. Checks that must be atomic with adding
an entry are in ``outbox/redis/publish.lua`` and ``outbox/redis/data_loss.lua``.

See ``docs/concepts/rare-limits.md`` for the rare cases that break a guarantee. These mechanisms are behind them:

- *A client receives an unmarked event twice.* The client reloads its state after the loss, and the hub normally filters
  out resent events. However, if Redis has lost the event and the database doesn't know that it was sent, nothing labels
  the event as resent.
- *A trimmed event is redelivered after a restart.* The worker looks up each published event in Redis to confirm that
  it's there. If an old event is missing after a Redis restart, it may have been either trimmed or lost. When the worker
  can't tell which, and the stream has consumers that might need the event, the worker resends it.
- *Undone events in a Redis backup are not listed.* The worker normally lists them, but a missing outbox row isn't proof
  enough, because the row may simply have been deleted since the backup. It needs other evidence, such as a channel
  whose sequence number is higher in Redis than in the database.
- *The two backups are only seconds apart.* The database has no sequence numbers to compare for such channels. The
  worker also compares a counter that it periodically increments in both servers, but backups this close together can
  hold the same count.
- *Eight more losses precede the backup.* The worker keeps details of only the last eight incidents, so it no longer
  knows how far back the restore took the database. It checks only the Redis backup's newest entries, and misses any
  evidence in older ones.
- *A channel with a key gets an event twice.* In a channel with a key, Redis normally recognizes the duplicate by its
  sequence number. However, recovering from lost commits makes Redis forget the stream's sequence numbers, so that new
  events can reuse them.
- *Two primaries fail in quick succession.* Each recorded event identifies the database server that it came from. Your
  processes register each database server by adding it to a list in Redis. The worker assumes that events from a server
  it doesn't know belong to another deployment.
"""
