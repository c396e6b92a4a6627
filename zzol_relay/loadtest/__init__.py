"""``zzol-relay loadtest``: simulated players for any deployment. It is not public API, and needs the extra loadtest.

1. ``plan`` says what a run does, and ``session`` runs it. ``target`` reads the user's file, and ``first_try``
   finds out what the servers allow. ``errors`` keep a run from starting.
2. ``crowd`` is a process with many of ``player``. ``recorder`` makes the transactions. ``processes`` starts processes.
3. ``deployment`` starts private servers, and ``faults`` breaks them.
4. ``meter`` measures, and ``tally`` compares what was sent with what has arrived. ``result`` adds it all up.
5. ``terminal`` and ``page`` show the result, with ``charts`` and ``machine``.
"""
