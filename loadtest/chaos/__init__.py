"""Everything fails at once, and every event must still arrive once and in order: ``python -m loadtest chaos``.

``producer.py``, ``worker.py``, ``subscriber.py``, ``hub.py`` and ``clients.py`` are the processes under test.
``plan.py`` decides what fails when, ``session.py`` runs it, ``evidence.py`` collects what is left, and ``verdict.py``
judges it. ``setbacks.py`` lets the database go back, and ``undone_verdict.py`` has the rules for that.
"""
