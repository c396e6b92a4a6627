"""Keeps the outbox's guarantees when a server loses data. The outbox alone trusts Redis and the database to keep it.

Each folder has its own design note, its SQL and its scripts:

1. ``losses``: Redis has lost events. Their rows become pending, and the poller sends them again.
2. ``failover``: the database has lost commits. Their entries in Redis are listed, and readers are notified.
3. ``moves``: the deployment moves to another Redis, which is then filled as after a loss.

``recovery`` joins the first two, and runs their check in the process that polls. It plugs into the outbox through
``outbox/safeguards.py``, so the outbox imports nothing from here. It is not optional: a ``Relay`` always has recovery.
``app/deployment_view.py`` determines in every process which database and which Redis are its own.
``partners`` knows the other databases that feed the same Redis on purpose.

Some checks must happen in the same atomic step that adds an entry. Those are in ``outbox/redis/publish.lua``
and ``outbox/redis/data_loss.lua``.
``docs/concepts/rare-limits.md`` has the rare cases that break a guarantee.
"""
