"""What several commands share. The tests use it too.

- Servers: ``servers.py`` starts a database and a Redis. ``cluster.py``, ``sentinel.py`` and ``mysql9.py`` start other
  kinds, and ``prepare.sh`` installs them. ``django_setup.py`` and ``django_pymysql/`` put Django on them.
- Lossy failovers and restores: ``replication.py`` has a primary with a replica, and ``dumps.py`` makes backups.
- Processes: ``program.py`` runs a command line. ``hub_processes.py`` has a hub and cheap clients for it.
- Faults: ``faults.py`` adds kinds to those of the package, and ``proxy.py`` breaks connections.
- Results: ``waiting.py`` and ``outbox.py`` wait for the end, and ``measuring.py`` compares variants.
- The command line: ``commands.py``.

What the installed load test needs too is in ``zzol_relay.loadtest``: child processes, faults, the tally and charts.
"""
