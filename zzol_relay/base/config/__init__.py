"""The configuration of one process.

1. ``settings``: ``Settings`` and ``Stream``, and how they are loaded from arguments and the environment.
2. ``settings_file``: reads the TOML file of ``--config``.
3. ``parsing``: parses durations, sizes, URL options, keys and placeholders.

``base/effective_settings`` resolves the settings on which all processes of a deployment must agree.

To add a rule for how a stream keeps its events:

1. Add a field to ``Stream``, and to its typed constructor. ``serve`` and Django make their streams from it.
2. A worker declares no streams. If it needs the rule, ``app/declarations.py`` stores it, through
   ``base/deployment/sql/layouts.py`` or ``base/deployment/sql/durable_streams.py``. That needs a column in
   ``base/database/tables.py``, and a migration.
3. Apply it where it acts. For example, the retention acts in ``outbox/redis/publisher.py`` and
   ``direct/redis/commands.py``. A durable stream matters to ``app/realtime.py`` and ``cleanup/sql/store.py``.
"""
