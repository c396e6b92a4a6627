"""Rooms deliver new entries to their members, and help reconnecting clients recover the events they missed.

``room`` defines the base class. ``stream_room`` implements rooms that read their history from Redis, and
``hub.durable`` implements rooms that read it from the outbox.

Delivering a new entry
----------------------

1. ``shard`` tracks the hub's read position in a shard, and provides access to earlier entries.
2. ``rooms`` routes each entry to its room, which renders it as a ``publication``.
3. ``room`` encodes the publication once per wire format and sends it to the members. ``repairs`` filters out
   republished events that a member doesn't need, and ``replay_buffer`` keeps recent publications in memory.

Joining a room
--------------

1. ``hub.membership`` authorizes the client and calls ``Room.start_for``, whose argument and result types are in
   ``start``.
2. ``positions`` converts the client's offset to an entry ID. ``recovery`` looks for later events in the replay buffer,
   and falls back to Redis. ``shared_read`` coalesces identical requests. A client that can't recover gets a
   ``snapshot``.
3. ``hub.membership`` sends the reply, taking ``recovered`` from the ``Start``, and calls ``Room.join``.

Invariants
----------

- ``recovered: true`` guarantees that the client receives every event after its position, once and in order. If there is
  any doubt, the hub answers ``recovered: false`` and the client reloads its state.
- Once ``start_for`` returns, there must be no ``await`` until the reply is sent and ``join`` is called. The client
  would miss any entry that arrived in between.
- A position is only valid within its epoch. Every Redis restart or failover starts a new epoch, because Redis may have
  come back with older data and there is no way to tell what is missing. Call ``check_not_lost`` after every ``await``.

Reasons for ``recovered: false``
--------------------------------

The reason is a single word, stored in ``Start.how`` and exported as the ``how`` label of ``zzol_hub_subscribed_total``.

- For ordinary streams, ``recovery.missed_since`` returns ``epoch``, ``invalid``, ``trimmed`` or ``far``. It also
  propagates the ``Verdict`` from ``hub/redis/history.py`` (``trimmed``, ``future`` or ``far``) and the result of
  ``_filter_and_check_size``. ``HubShard.history`` reports ``far`` if ``render`` can no longer render an entry.
- For durable streams, ``durable.recovery.missed_since`` returns ``epoch``, ``future``, ``far`` or ``deleted``. It also
  propagates the ``Hole`` from ``durable.log``.
- ``fresh`` means that the client didn't ask to recover.

To add a reason:

1. Return it from either or both ``missed_since`` functions, and add it to ``start.How``. Also add it to the docstring
   of ``Missed`` (ordinary streams) or to the function's return type (durable streams).
2. Decide whether it applies when ``by_directive`` is set, that is, when the position comes from ``Hub.subscribe``. If
   such a position is rejected, the client silently starts at the end of the channel. Limits on what clients may request
   don't apply to these positions.
3. Decide whether it also applies to ``history``, which is a separate function in both ``recovery`` modules. In durable
   rooms, ``oldest_position`` and positions from snapshots or the backend bypass ``missed_since`` as well.
4. If the condition can also arise after the client has joined, end the subscription with
   ``UnsubscribeCode.SUBSCRIBE_AGAIN``, as ``Room.close`` does. ``missed_since`` must then return the reason when the
   client resubscribes.
5. Document it in the list above, under the ``how`` label in ``docs/reference/metrics.md``, and in
   ``docs/reference/hub-reference.md``. Check ``docs/tutorials/start.md``, which summarizes how far back each kind of
   stream can recover. If you need a new limit, add a field to ``hub.limits.Limits`` and regenerate
   ``docs/reference/settings.md`` as described in ``CONTRIBUTING.md``.
6. Add a test to ``tests/hub/test_recovery.py`` or ``tests/hub/test_durable.py``.

The reasons aren't listed anywhere else. Snapshots, error 112 for ``getState`` and the metric all handle a new reason
automatically. Two existing reasons have side effects: ``far`` is cached in ``StreamRoom.too_far``, and
``epoch`` makes ``StreamRoom._first_state`` include repaired events.

Apart from the case in step 2, a new reason can't cause a gap, because the client is told that recovery failed. However,
it must never reject the position in the reply, or the position of freshly loaded state. Otherwise, a client that uses
``getState`` would reload forever.
"""
