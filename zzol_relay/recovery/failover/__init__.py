"""Recover from a *lossy failover* of the database: a failover to a lagging replica, a restore, or a new database.

After a lossy failover, Redis holds entries whose commits no longer exist, and the database reuses their sequence
numbers for other events. Such entries are *undone*. The worker *lists* them in the ``outbox_undone`` table, so that
consumers can skip them and operators can review them. Stored data and some identifiers call the incident a *setback*.

**Terms and stored state**

- An *origin* identifies the database that an event was sent from. It is a hash of the deployment ID, the server, its
  start time and the location of the tables. Every recorded entry carries its origin.
- The *timeline* is a checkpoint in the database. It holds a count, and a *watermark* (``checked_to``): the Redis time
  up to which all entries are accounted for.
- Each origin has a *counter* in Redis that mirrors the count. In each round, the leader (the process that polls)
  increments the count in the database and then writes it to Redis. If there is no leader, processes that have sent
  events do this instead. Only the leader advances the watermark.
- An *older copy* is a Redis that has come back with earlier data, for example from a snapshot or a lagging replica.
- A *partner* is another database that deliberately publishes to the same Redis.

**States of a round** (``detector``)::

    steady ──suspicion──► scan ──no evidence───────────────────────────────────────► steady
                            ├───evidence, but the former database may be running───► wait, then scan again
                            ├───evidence, but this is a copy of a running database─► split off, steady
                            └───evidence──► close ► list ► save ► open ────────────► steady

- A *suspicion* only triggers a scan. It arises when this process wasn't the last to save the timeline, Redis was
  unavailable, the server or its start time changed in the last minute, a counter is ahead of the timeline, or Redis
  rejects a sequence number as already used.
- The *scan* compares the entries after the watermark with the outbox. In a stream with a rejected sequence number, it
  starts three minutes earlier. In other streams, it starts five seconds earlier if a counter is ahead.
- *Evidence* is an entry that the database contradicts, a counter that is ahead, or recreated tables. A missing row
  isn't enough, because someone may have deleted it. It counts only together with a change of origin, a rejected
  sequence number or the ``database-restored`` command. On its own, a rejected sequence number is evidence for just that
  stream, unless the event is already in it. If another deployment uses the stream, the event is dead-lettered instead.
- *Close* blocks this origin's events in each affected shard and starts a new epoch there. The new epoch notifies
  readers, and makes Redis reject all events that were prepared in an earlier epoch.
- *List* copies the undone entries to ``outbox_undone``, oldest first. If Redis has accepted a new event as the
  successor of an undone one, the new entry is listed as *replaced* and its row is reset to pending.
- *Save* advances the timeline, and starts a new epoch in each durable stream hit by the failover. Without evidence, it
  does so for all of them if the origin has changed and Redis has lost the former origin's last rounds.
- *Open* unblocks the shards, and makes Redis forget every channel's last sequence number in the streams hit by the
  failover. The database must then confirm the order of each channel's next event, as it does after Redis data loss.
  Until a channel passes its old sequence number, its entries carry the ``reusedsequence`` and ``replay`` fields, so
  that readers don't skip them as already seen.

**Invariants**

1. The watermark passes an entry only after a scan of that entry, or in a round without suspicion. A crash at any step
   therefore leaves the evidence in place. A shard that was left closed is also evidence.
2. The counter is written after the timeline and read before it, so only a lossy failover can put the counter ahead.
3. Every scan starts with a database write, so entries are never compared with a lagging read-only replica.
4. The worker scans only entries from its database's current and former origins. It closes and lists nothing until the
   former origins have stopped writing their counters or are known to be gone. A database copy doesn't take over from a
   running production database, even if production's origin has changed since the copy was made. These rules are in
   ``recovery/failover/timeline.py``.
5. Senders don't normally consult the database before sending. After rejecting a sequence number, Redis therefore flags
   the whole channel, and accepts its next event only once the database has confirmed the order.
6. Recovery touches only shards under the worker's own ``key_prefix``. Rows with another database's prefix are neither
   sent nor repaired.
7. A sender stores the failover's time in a shard before it uses the shard's new epoch. This keeps an older copy of
   Redis from making the undone sequence numbers valid again.
8. Each round checks that its Redis is the current one (see ``recovery/moves``). If not, both the round and the loss
   check are skipped. The watermark is valid only for the Redis it was saved for, so the first round after a move scans
   all entries.
9. A row ID alone can't be trusted in a later transaction, because the database may have reused it for another event.
   Code that remembers a row ID must also compare the event ID or the random claim token.
10. A scan covers only the entries that Redis had at the time. The timeline therefore stores the time ranges of its
    scans, and the counter stores the watermark. If an older copy returns, the worker repeats the scans that the copy
    missed.
11. A repeated scan needs stronger evidence than a first scan, because rows may have been deleted in the meantime. It
    accepts a counter that is ahead (or was at a missed scan), an entry that the database contradicts, or a run of
    ``database-restored`` since the copy was made. A change of origin isn't enough. Without such evidence, the scan
    starts at the last round that the copy saw.

**Example**

Redis has events 1 to 5 of ``room:A``. The primary dies, and its replica has only events 1 to 3. A new event gets
sequence number 4, which Redis rejects, so the event waits. The worker finds no rows for entries 4 and 5. Once the old
primary's counter has been unchanged for ``poller_lease``, the worker closes the shard, lists both entries, saves the
timeline and reopens the shard. Clients reload the room. The new events 4 and 5 are sent with ``reusedsequence``, and
event 6 is sent normally.

**How consumers rewind**

Consumers detect their own lost commits, even if they use a different database. Each consumer remembers its latest
commits in memory and in Redis, and checks in every transaction that they still exist. If one is missing, it rereads the
shard from the committed offset that the database now has (its oldest unacknowledged entry at that point). The inbox
filters out duplicates.

An entry without an outbox row waits until the worker has scanned it, and is skipped if it is listed. The wait has no
time limit, because the worker may itself be waiting for ``database-restored``. A scan doesn't count if Redis lacked the
entry at the time, which happens when the entry returns with an older copy or exists only in the consumer's memory.

**Files**

1. ``detector``: runs a round. ``refusals`` passes it the events whose sequence numbers Redis rejected.
2. ``scan``: compares entries with the outbox and lists the undone ones. When an older copy of Redis returns, ``rescan``
   decides how much to scan again, and ``false_duplicates`` keeps listed entries from suppressing new events.
3. In every process: ``own_databases`` tracks the origin, ``fallback_counter`` updates the counter when there is no
   leader, ``other_prefixes`` keeps a database copy out of production's shards, and ``app/deployment_view.py`` stores
   past failovers in an older copy of Redis.
4. ``timeline`` and ``undone``: the rules for classifying databases and entries, as pure functions.
5. ``sql``: stores the timeline and the list of undone events.
6. ``redis``: stores the counters and runs a shard's recovery steps. ``base/redis/channel_state.lua`` has the code
   shared with ``publish.lua``.
7. ``consumers/data_loss/bookmark.py`` and ``consumers/data_loss/undone.py``: how consumers rewind.
"""
