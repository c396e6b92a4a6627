"""What several commands share. The tests use it too.

- Servers: ``servers.py`` starts a database and a Redis. ``cluster.py``, ``sentinel.py`` and ``mysql9.py`` start other
  kinds, and ``prepare.sh`` installs them.
- Processes: ``program.py`` runs a command line, and ``processes.py`` a function. ``hub_processes.py`` has a hub and
  cheap clients for it.
- Faults: ``faults.py`` breaks servers at planned times, and ``proxy.py`` breaks connections.
- Results: ``waiting.py`` and ``outbox.py`` wait for the end, ``tally.py`` counts what arrived, ``measuring.py``
  compares variants, ``machine.py`` says where they ran, and ``charts.py`` draws them.
- The command line: ``commands.py`` and ``errors.py``.
"""
