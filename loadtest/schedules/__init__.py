"""Deterministic simulation: short schedules of faults, played step by step against real jobs and real servers.

The chaos run lets threads and timers decide the interleaving, and takes minutes. Here a seed decides. No thread of a
relay runs: a step calls one of its jobs, and can freeze that before any of its requests. The clock moves only when the
schedule moves it. So a schedule takes no waiting, plays the same way each time, and can be shrunk.

1. ``steps``: what can happen. ``plan`` chooses steps for a seed, and ``replay_plan`` does that for ``--replays``.
2. ``world``: plays them. ``ledger`` records what the application has committed. ``dead_letters`` has the handler
   that fails, and the operator. ``backend`` receives the requests of a webhook.
3. ``verdict``: compares the ``end`` with the promises. ``excuses`` has the anomalies that the manual allows.
4. ``search``: plays seeds, and shrinks a schedule that fails. ``command`` prints that.

These replace threads and time:

- ``process``: a relay whose jobs run only when they are called. ``event_loop`` does that for its readers.
- ``traps``: freezes a job, or loses the reply to one of its requests.
- ``servers``: the database and Redis, with their copies and faults. ``clock`` gives all of them one time.

A failover puts a copy of the tables back and changes the server's start time. A restart of Redis cuts its connections
and changes the server's id in each shard. Neither restarts a program, which the chaos run does.
"""
