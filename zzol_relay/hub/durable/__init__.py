"""Rooms whose history is in the outbox. Their members get every recorded event once and in order, whatever Redis does.

A client's offset is the sequence of its last event, and its epoch is that of the stream in the database. Redis only
makes delivery quick. Direct events are live only. ``docs/clients/recovery.md`` says what users see.

A position does not show its age, because a sequence has no time in it. In the log, even the id of a publication is
made of its sequence. A ``LogRow`` has the event's ``occurred_at``, but the application may set that to any time. The
database's own time is the column ``created_at``, which the log does not read, and a page from memory reads no row at
all. In a quiet channel even the head is old, so a limit on age must go by the first event that the client has missed.

The states
----------

A room's *head* is the newest sequence that its members may get. Each entry names the sequence before it. If that is the
head, the entry goes to all members at once. If it is higher, the room *skips* ahead, and its members are behind::

    joins at the head                              joins below the head
            |           the room skips ahead                |
            v        --------------------------->           v
          LIVE                                           BEHIND ---> UNSUBSCRIBED
                     <---------------------------           a page ends at a hole
                      its pages reach the head

- A live member gets recorded events from ``Room.publish``.
- A member that is behind has a task, ``DurableRoom._catch_up``, which sends it pages of the log as fast as it reads.
  Its ``snapshot_sequence`` is ``MAX_SEQUENCE``, so ``publish`` gives it direct events only.
- A *hole* is a part that nobody can get: its rows are deleted, or ``render`` cannot make it any more. The client
  subscribes again by itself, and gets ``recovered: false``. That also happens to all members when the epoch changes.

An entry with a sequence but without the one before it is *unverified*: it may be direct, or from an earlier release. It
waits until the outbox confirms whether it was recorded.

What must always hold
---------------------

1. The head never decreases. An entry at or below it is a repeat, and is left out. If the database turns out to be
   behind the room, the room is removed.
2. The replay buffer has all publications from its start up to the head. So a skip empties it.
3. A member gets recorded events from ``publish`` or from its task, never from both. No ``await`` stands between its
   last page and its becoming live.
4. A client is never led across a hole.
5. Each read of the database also reads the epochs. Rooms of an old epoch are removed before anybody gets the result.
6. Each room is compared with its channel's last sequence from time to time, because no later entry shows that the last
   event is missing.

One failure: Redis loses two events
-----------------------------------

1. The head is 7, and Ann is live. The events 8 and 9 are published, and Redis restarts before the hub has read them.
2. ``Rooms`` learns of the loss, and calls ``check_all_soon``. The room stays, because its positions are not of Redis.
3. The next check finds that the outbox has 9. It gives Redis a grace period to bring the events, and then skips to 9.
   Ann is behind at 7.
4. Her task reads 8 and 9 from the outbox. Meanwhile 10 arrives, and names 9 before it. The head becomes 10 and the
   buffer keeps the event, but ``publish`` leaves Ann out.
5. Ann gets 8 and 9, then 10 from the buffer, and is live again.
6. Whenever the worker's repair brings 8 and 9 through Redis again, they are at or below the head, and nobody gets them
   twice. If it is quicker than step 3, they are ordinary new entries.

If the database is down in step 4, the task tries again every half second. Ann's events are late, but none is missing.

The files
---------

- ``streams``: which streams are durable, and the comparison of rule 6.
- ``foreign``: refuses the channels that this comparison has found to be another database's.
- ``room``: new entries, and the members that are behind.
- ``recovery``: where a client begins, or why it cannot recover. ``hub.rooms`` says how to add a reason.
  A limit on the number of missed events belongs in ``_min_allowed_offset``, which recovery, a start from the first
  event and ``history`` share. A limit on their bytes needs a query of its own, because only the first page is read.
- ``log``: the pages of one channel, from memory or from the outbox.
- ``log_reader``: batches the requests of all rooms into few queries. ``hub/sql/channel_log.py`` has their SQL.
- ``hub.rooms.rooms`` creates and removes the rooms. ``base/deployment/sql/durable_streams.py`` keeps the epochs, and
  ``cleanup/sql/store.py`` deletes old rows.
"""
