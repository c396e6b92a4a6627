"""Webhooks: consumers that have a URL in place of a handler. They read, queue and plan their events as any consumer.

1. ``execution``: reads the inbox, has the new events sent, and records them in the inbox.
2. ``requests``: what you declared with ``relay.webhook(...)``, and its signed requests.
3. ``sender``: finds out whether the events or the backend are the cause of a failure.
4. ``inputs``: keeps one player's bad inputs from holding up a room.
5. ``busy_lanes``: lets a replay and the live requests of its channel take turns.

A request is not a part of a transaction, so the backend may get an event twice.
"""
