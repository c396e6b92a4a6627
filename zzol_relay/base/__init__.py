"""The foundation of all features: events, settings and connections. It imports no feature.

Nearly every module needs ``config``, ``errors``, ``telemetry``, ``log`` or ``batches``. Open a folder when you need it:

1. ``events``: ``Event``, its data, and its fields in a stream.
2. ``database``: the tables, the states of a row, and the connections to MySQL.
3. ``redis``: the keys, entries and epochs, and the connections to Redis.
4. ``deployment``: the state that processes share: heartbeats, pauses, and the shards of each stream.
5. ``background``: how loops, tasks and threads run. ``part`` is a feature's interface, ``context`` its input.
6. ``reporting``: observers, and what keeps passwords and data out of messages.
7. ``config``: the settings of one process. ``effective_settings``: those of the whole deployment.
8. ``requirements``: what MySQL and Redis must offer.
9. ``early``: the names of early releases.

``retry_policy`` says when to try again, and ``http_client`` sends all HTTP requests. ``interruptions`` recognises
exceptions that come from outside. ``lazy_names`` lets ``hub`` and ``projections`` load on their first use.
``untraced`` keeps the relay's polling out of the application's traces. ``signals`` stops the commands.
``private_access`` has the rule for the private names of other libraries.
``listening`` opens the sockets of ``serve`` and of the dashboard. ``pickling`` loads pickles that lack new fields.
"""
