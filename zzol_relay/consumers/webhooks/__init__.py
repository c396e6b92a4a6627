"""Webhooks: consumers that send events to a URL instead of calling a handler.

They read, queue and plan their events like any other consumer. The *backend* is the server behind the URL.

1. ``execution``: checks the inbox, sends the new events, and records them in the inbox.
2. ``requests``: the configuration from ``relay.webhook(...)``, and the signed requests.
3. ``sender``: determines whether a failure was caused by the events or by the backend.
4. ``rate_limits``: determines whether a 429 response applies to every request or only to certain channels.
5. ``inputs``: keeps one player's bad inputs from holding up a room.
6. ``busy_lanes``: makes replays take turns with live requests in the same channel.

An HTTP request can't be part of a transaction, so the backend may receive an event more than once.

A shard can move only when it has no requests in flight, so its current process hands it over in these steps:

1. It stops sending the shard's events and waits up to half a second. If all requests finish in that time, the shard
   moves.
2. Otherwise, it postpones the move until the slow requests finish. Meanwhile, it resumes sending for the shard's other
   channels, so that one slow request doesn't stall them all.
3. It stops sending again, and this time waits for every request to finish. The shard then moves.
"""
