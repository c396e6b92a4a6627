"""``zzol-relay loadtest players.py``: test the user's game with players defined by a test script.

1. ``session`` prepares the run and plugs the ``Game`` scenario into ``loadtest.runner``.
2. ``script`` loads the test script and formats its errors. ``player`` is the API that the script uses.
3. Each player has a ``browser`` for HTTP, and a WebSocket ``connection`` with one ``channel`` per subscription.
   ``shared`` holds the state common to all players in a process.
4. ``room`` calls the script's functions, and ``player_group`` runs many rooms in one process. ``background``
   reports the errors of the script's tasks, and ``turn_tasks`` tells it which turn started each one.
5. Connections record deliveries in a ``log``, which ``verifier`` compares between players and against the outbox.
6. ``result`` decides whether the run passed, and explains why.
7. ``private`` starts the game in a private deployment, so that faults can be injected.

Terms:

- input: a player's HTTP request, publish or RPC.
- move: an input that may change state, meaning any input except a GET or HEAD request.
- membership: a player's subscription to a channel, across reconnects. Its state is "inside" (subscribed), "away" (not
  currently subscribed) or "left" (ended).
- segment: the part of a membership from one subscribe to the next. It is marked "reloaded" if recovery failed and the
  player was told to reload its state.
"""
