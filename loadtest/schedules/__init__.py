"""Deterministic simulation: run short fault schedules step by step against the relay's real jobs and real servers.

A *schedule* is one interleaving of jobs and faults. In a chaos run, which takes minutes, threads and timers determine
the interleaving. Here a seed does. The relay's threads never run. Instead, a step calls one job directly, and can
freeze it before any database or Redis request. The clock advances only when the schedule advances it. As a result, a
schedule runs without waiting, is reproducible, and can be shrunk to a minimal failing case.

1. ``steps`` defines the possible steps. ``plan`` picks them for a seed, as does ``replay_plan`` for ``--replays``.
2. ``world`` runs the steps, while ``ledger`` tracks what the application committed. ``dead_letters`` simulates a
   failing handler and an operator, and ``backend`` receives webhook requests.
3. ``verdict`` checks the final state (``end``) against the guarantees. ``excuses`` allows the documented exceptions.
4. ``search`` runs a schedule and shrinks it if it fails. ``command`` loops over the seeds and prints the results.

These modules replace threads and real time:

- ``process`` wraps a relay so that its jobs run only when called. ``event_loop`` does the same for its readers.
- ``traps`` freezes a job, or drops the reply to one of its requests.
- ``servers`` provides the database and Redis, with backups and faults. ``clock`` gives everything the same time.

Unlike a chaos run, a schedule never really restarts a server. A database failover is simulated by restoring a copy of
the tables and changing the server's start time. A Redis restart is simulated by closing the connections and changing
the server ID stored with each shard.
"""
