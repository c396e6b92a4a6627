"""The rooms of a hub: how new entries reach their members, and how a client gets what it has missed.

``room`` has the base class. A ``stream_room`` finds its history in Redis; ``hub.durable`` has the other kind.

A new entry
-----------

1. ``shard``: how far the hub has read a shard, and what came before.
2. ``rooms``: finds the room of each entry, which has it rendered as a ``publication``.
3. ``room``: encodes it once for all members. ``repairs`` leaves out repeats, and the ``replay_buffer`` keeps it.

A client that joins
-------------------

1. ``hub.membership`` checks that it may, and calls ``Room.start_for``. ``start`` has its argument and its result.
2. ``positions`` turns the client's offset into an entry id. ``recovery`` finds the later events in the buffer, or else
   in Redis. Clients that ask for the same thing get a ``shared_read``. One that cannot recover gets a ``snapshot``.
3. ``hub.membership`` sends the reply, with ``recovered`` as the ``Start`` says, and calls ``Room.join``.

What must always hold
---------------------

- ``recovered: true`` means that the client gets every event after its position, once and in order. In doubt, the answer
  is ``recovered: false``, and the client loads its state again.
- No ``await`` stands between the end of ``start_for``, the reply and ``join``. An entry could slip through there.
- Positions count only within one epoch. Every restart or failover of Redis begins a new one, because an older copy of
  the data does not show what is missing. After each ``await``, call ``check_not_lost``.

The reasons for ``recovered: false``
------------------------------------

A reason is one word, ``Start.how``. It is the label ``how`` of ``zzol_hub_subscribed_total``. Only clients of the old
protocol see it: ``compat.hub.attachments`` puts it into their message ``attached``.

- ``recovery.missed_since`` decides for an ordinary stream: ``epoch``, ``invalid``, ``trimmed`` or ``far``. It also
  passes on the ``Verdict`` of ``hub/redis/history.py`` (``trimmed``, ``future``, ``far``), and that of ``_shorten``.
  ``HubShard.history`` says ``far`` for an entry that ``render`` cannot make any more.
- ``durable.recovery.missed_since`` decides for a durable stream: ``epoch``, ``future``, ``far`` or ``deleted``. It also
  passes on the ``Hole`` of ``durable.log``.
- ``fresh`` means that the client did not ask to recover.

To add a reason:

1. Return it from ``missed_since``, in one kind of room or in both. Add the word to ``start.How``. Add it to the
   docstring of ``Missed``, or to the return type of the durable function.
2. Decide whether it holds ``by_directive``. Such a position is that of ``Hub.subscribe``, and a client that is refused
   there begins at the present without being told. Limits on what clients may ask for do not apply to it.
3. Decide whether it holds for ``history`` too. That is a function of its own in both ``recovery`` modules. In a durable
   room, ``oldest_position`` and the positions of snapshots and of the backend do not ask ``missed_since`` either.
4. If it can also arise after the client has joined, end the subscription with ``UnsubscribeCode.SUBSCRIBE_AGAIN``, as
   ``Room.close`` does. The client comes back, and ``missed_since`` must then give the reason.
5. Name it in the list above, in that for ``how`` in ``docs/reference/metrics.md``, and among the reasons in
   ``docs/clients/recovery.md``.
   ``docs/tutorials/start.md`` sums up how far each kind of stream recovers.
   A new limit is a field of ``hub.limits.Limits``; ``CONTRIBUTING.md`` says how to make ``docs/reference/settings.md``
   again.
   Test it in ``tests/hub/test_recovery.py`` or ``tests/hub/test_durable.py``.

Nothing else lists the words. The snapshot, error 112 for ``getState``, the metric and ``compat`` follow by themselves.
Two answers of ``missed_since`` have a further effect: ``far`` is remembered in ``StreamRoom.too_far``, and ``epoch``
lets ``StreamRoom._first_state`` include repaired events. Except in step 2, a new reason cannot cause a gap, because the
client is told. But it must not hold for the position in the reply, or for that of a state which was just loaded: a
client with ``getState`` would be sent back for ever.
"""
