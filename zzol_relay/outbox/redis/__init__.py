"""The Redis side of the outbox.

1. ``publisher`` publishes recorded events, and returns an ``outcome`` for each one.
2. ``publish.lua`` deduplicates events and adds them in order. ``publish_script`` loads it, for direct events as well.
   The script includes ``data_loss.lua``, which you can skip on a first reading.
3. ``forget.lua`` shortens the TTL of an event's deduplication key once its row is marked as published.
4. ``hints`` tells a resting waker that the poller has work.

**Failover state.** A database that has lost commits reissues sequence numbers that Redis has already seen (see
``recovery/failover``). To handle this, ``check_order`` keeps four values in the channel's ``back`` key, whose format is
defined in ``base/redis/channel_state.lua``. An *origin* is the ID of the database that an event came from.

- ``valid_since``: the last lossy failover applied to the channel. After a newer one, the script resets the channel's
  last sequence number.
- ``reused``: the highest sequence number that may be reused. New events up to this number are flagged so that readers
  don't skip them as already seen.
- ``doubted``: the origin whose event was rejected as PAST. Its next event in this channel must be sent in HEAD mode,
  meaning that the database has confirmed its order.
- ``others_confirmed``: whether the other origins can publish normally again. A PAST rejection clears this flag, which
  holds them back too, until one of them adds an event in HEAD mode.
"""
