"""Simulated players, faults, comparisons and benchmarks. Run them from a checkout: ``python -m loadtest --help``.

Begin with the ``command.py`` of a folder. A folder imports only from folders further down this list:

- ``rivals/``: the relay against pactix, Debezium, socket.io and Colyseus (``rivals``).
- ``bench/``: one file for each benchmark (``bench``).
- ``game/``: players of the example game, with faults on demand and a verdict (``run``, ``capacity``).
  ``hub/``: the players of ``zzol-relay loadtest``, with other options (``rooms``).
  ``dual_writes/``: the relay against dual writes, under the same outage (``compare``).
  ``chaos/``: everything fails at once, and every event must still arrive once and in order (``chaos``).
  ``schedules/``: thousands of short schedules of faults, played step by step (``schedules``).
  ``arena/``: the servers and players of an action game, for ``bench`` and ``rivals``.
- ``harness/``: the servers, processes and faults that they share with each other, and with the tests.
"""
