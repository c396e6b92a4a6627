"""The settings that apply to a whole deployment: retentions, ``groups``, ``on_dead_letter`` and ``per_user``.

Processes may be configured differently, for example in a rolling deploy. None may delete events that another needs.

1. ``rules``: resolves the effective value from the explicit, pending and stored ones. It does no I/O.
2. ``sql``: reads the processes' values from their heartbeats, and stores the deployment's.
3. ``sync``: runs with each heartbeat, and distributes the values to the process, the database and Redis.
"""
