"""The reference backend of zzol_relay: a game for friends at a table. It uses the public API only.

A room is the sum of its events. Every server process reads them from Redis and applies them with the same pure
functions, so a player may sit at any process. Read the files in this order:

1. ``streams.py``: Which Redis streams are there, and what is an event's channel?
2. ``storage.py``: How do a database change and its event share one transaction? (``relay.record``, ``relay.consumer``)
3. ``rooms.py``: How does a process know a room, and who ends a phase in time? (``relay.projection``)
4. ``actions.py``: What happens when a player clicks? (``Projection.publish``)
5. ``server.py``: Who may see a room, and what do they get? (``relay.hub``)
6. ``presence.py``: How do the others learn that a player is away? (``Hub.presence``)

Around them:

- ``rules/``: the game itself, without any I/O. It begins in ``reducer.py``.
- ``messages.py``: calls, answers and errors (game_server/PROTOCOL.md). ``tables.py``: the game's tables.
- ``web.py`` and ``static/``: the page.
- ``__main__.py``: the command line. ``workers.py``: several processes on one port. ``runtime.py``: speed.
  ``monitoring.py``: probes and metrics.
- ``demo/``: what ``make demo`` runs. ``upgrade/``: takes over what version 1 has left.
"""
