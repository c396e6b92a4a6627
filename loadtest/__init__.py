"""Load tests, fault injection, comparisons and benchmarks. Run them from a checkout: ``python -m loadtest --help``.

Start reading a package at its ``command.py``. Packages import only from those further down this list. Command names are
in parentheses.

- ``rivals/``: compares the relay with pactix, Debezium, socket.io and Colyseus (``rivals``).
- ``bench/``: the benchmarks, with one main module each (``bench``).
- ``game/``: simulates players of the example game, with optional faults, and checks the result (``run``, ``capacity``).
  ``dual_writes/``: compares the relay with dual writes during a Redis outage (``compare``).
  ``chaos/``: injects many faults at once, and checks that every event arrives once and in order (``chaos``).
  ``schedules/``: runs thousands of short fault sequences step by step (``schedules``).
  ``arena/``: the servers and players of an action game, used by ``bench`` and ``rivals``.
- ``harness/``: server, process and fault helpers, shared by these packages and the tests.
"""
