"""Direct events, which go straight to their streams, and the requests and guards that build on them.

A direct event has no row, so nothing sends it again if Redis loses it. Events that must arrive go through ``outbox``.

1. ``direct/redis/publisher.py``: one publisher for asyncio, and one for threads.
2. ``direct/redis/commands.py``: turns an event into a command. ``base/deployment/layouts.py`` has the shards to
   choose from. With ``once=True`` the command is ``outbox/redis/publish.lua``, so that one script recognises repeats.
3. ``direct/redis/pipeline.py``: sends the commands of asyncio over one connection. The inputs of clients are batched
   only while the event loop is busy. No other event waits.
4. ``circuit_breaker``: refuses events while Redis is unavailable.
5. ``requests``: ``relay.request()``, which subscribes for its reply.
6. ``direct/redis/guard.py`` and ``guard.lua``: ``relay.guard()``.
"""
