"""The advanced example: a party game built on zzol_relay's public API.

Rooms are event-sourced. Every server process reads a room's events from Redis and applies the same pure functions to
them, so a player can connect to any process. Read the files in this order:

1. ``streams.py`` defines the Redis streams and channel names.
2. ``storage.py`` saves rows and their event in one transaction (``relay.record``, ``relay.consumer``).
3. ``rooms.py`` keeps the rooms in memory and enforces their deadlines (``relay.projection``).
4. ``actions.py`` turns players' calls into events (``Projection.publish``).
5. ``server.py`` authorizes subscriptions and sends room updates (``relay.hub``).
6. ``presence.py`` detects disconnected players (``Hub.presence``).
7. ``result_checks.py`` compares rooms with the database after Redis data loss (``Projection.rewound_at``).

Supporting modules:

- ``rules/``: the game logic, without any I/O. Start with ``reducer.py``.
- ``messages.py``: calls, responses and errors (game_server/PROTOCOL.md). ``tables.py``: the database tables.
- ``web.py`` and ``static/``: the web page.
- ``__main__.py``: the command line. ``workers.py``: several processes on one port.
- ``runtime.py``: latency tuning. ``monitoring.py``: health probes and metrics.
- ``demo/``: the program behind ``make demo``. ``upgrade/``: the upgrade from version 1 of the game.
"""
