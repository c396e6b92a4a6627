"""The connections to the database, and what its errors mean.

1. ``connection``: ``Database``, through which the relay runs all its own transactions.
   ``autocommit`` saves the COMMIT where none is needed.
2. ``errors``: which errors are conflicts, and which are outages. ``limits`` sets the server-side timeouts, and
   ``outage_tracker`` measures outages.
3. ``url`` and ``login``: from a URL to an open connection. ``sockets`` keeps it out of child processes.
   ``asyncio_login`` opens one from the arguments of an ``AsyncEngine``.
4. ``one_trip``: transactions that must not hold their locks while they wait for us.
5. ``foreign_session``, ``last_command``, ``pools`` and ``borrowed``: working with the application's own connections.
   ``interrupted`` closes one whose statement has not ended. ``routing`` asks a Session where it writes.
   ``driver_conflicts`` warns if the installed PyMySQL breaks them.
"""
