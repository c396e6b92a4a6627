"""What ``make demo`` runs: bots play through an outage of Redis, and a verdict says whether any event was lost.

``__main__.py`` has the script, ``bot_runner.py`` starts servers and bots, ``bots.py`` plays over a
``bot_socket.py``, ``evidence.py`` reads the database and the streams, ``verdict.py`` compares them with what the bots
got, and ``report.py`` prints it.
"""
