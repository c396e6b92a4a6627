"""Everything fails at once, and every event must still arrive once and in order: ``python -m loadtest chaos``.

``producer.py``, ``worker.py``, ``subscriber.py``, ``hub.py`` and ``clients.py`` are the processes under test.
``plan.py`` decides what fails when, ``session.py`` runs it, ``evidence.py`` collects what is left, and ``verdict.py``
verifies it. ``setbacks.py`` makes the database lose commits (a *setback*: a lossy failover or restore), and
``undone_verdict.py`` has the rules for that.
"""
