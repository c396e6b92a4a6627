"""What the outbox does in Redis.

1. ``publisher``: publishes recorded events. ``outcome`` is the result for each.
2. ``publish.lua``: adds an event once and in order. ``publish_script`` reads it, also for direct events.
   It includes ``data_loss.lua``, which you can skip at first.
3. ``forget.lua``: shortens the TTL of an event's deduplication key when its row is marked as published.

**The channel's key** ``back`` is for a database that has lost commits, and so gives out sequences that Redis has seen
(``recovery/failover``). ``base/redis/channel_state.lua`` has its format. ``check_order`` keeps four things in it:

- ``valid_since``: after a lossy failover that is newer than this, the script forgets the channel's last sequence.
- ``reused``: new events up to this sequence get a flag, so that readers do not skip them as old.
- ``doubted``: the origin whose event has got PAST. Its next event in this channel must come as a HEAD.
- ``others_confirmed``: a refusal holds back the other origins too, until one of them has added a HEAD. That sets this
  flag, and the next refusal clears it.
"""
