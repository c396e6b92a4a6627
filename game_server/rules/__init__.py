"""The rules of the game: pure functions that apply a stream entry to a room.

They do no I/O. The time comes from the entry's id, and random numbers from the entry's id and a secret of the room. So
every process that applies the same entries holds the same rooms.

1. ``state``, ``events`` and ``settings``: what a room is, and what can happen to it.
2. ``reducer``: applies an ``entry`` with ``players`` and ``phases``, and returns ``effects`` or ``refusals``.
3. ``games``, ``roulette`` and ``randomness``: who wins, and who pays. ``deadlines``: what happens by itself.
4. ``view``: what players may know. ``names``, ``join_codes`` and ``restoring`` are small helpers.
"""
