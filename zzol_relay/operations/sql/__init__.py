"""The SQL that only operators need: the command line and the dashboard.

1. ``statistics`` and ``last_hour``: counts and ages. ``find_events``: single events.
2. ``retries``: the events that will be tried again. ``undone``: those whose commits the database has lost.
3. ``replay_outcomes`` and ``replay_activity``: the results of replays, and those that still wait.
4. ``server_facts`` and ``risk_facts``: what ``zzol-relay check`` reads.
5. ``procedure_calls``: whether backends can call the stored procedures. ``procedure_keys``: their shards.
6. ``secret``: the key of the dashboard's sessions.
"""
