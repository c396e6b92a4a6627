"""``zzol-relay loadtest`` without a file: players that send taps (small numbered messages), and recorded events.

A player's *seat* is its index in its room.

1. ``session`` prepares the run, and plugs the scenario ``Taps`` into ``loadtest.runner``.
2. ``first_try`` finds out what the servers allow, before the load begins.
3. ``room_writer`` makes the transactions, in the parent process.
4. ``player_group`` is a process with many of ``player``. It verifies them with ``loadtest.tally``.
"""
