"""``zzol-relay loadtest players.py``: players that the user describes, in the user's own game.

1. ``session`` prepares the run, and plugs the scenario ``Game`` into ``loadtest.runner``.
2. ``script`` loads the file, and shows its errors. Its functions get a ``player``.
3. A player has a ``browser`` for HTTP, and a ``connection``, which has each ``channel``. ``shared`` is common to all.
4. A ``room`` calls the file's functions, and ``player_group`` is a process with many rooms.
5. Connections write a ``log`` of each channel, and ``verifier`` compares the players with each other and the outbox.
6. ``result`` says what the findings mean.
7. ``private`` starts the game itself, so that faults can break it.

Terms:

- move: a player's request other than GET or HEAD.
- membership: "inside" (subscribed), "away" (not subscribed at the moment) or "left" (ended).
- segment: lasts from one subscribe to the next. It begins as "told" if recovery failed and the player had to reload.
"""
