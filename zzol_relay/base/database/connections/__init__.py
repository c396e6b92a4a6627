"""Database connection handling and error classification.

For the relay's own connections:

- ``connection``: the ``Database`` class, which runs all of the relay's own transactions. Start here.
- ``autocommit``: skips the COMMIT for statements that don't need a transaction.
- ``errors``: tells conflicts from outages. ``outage_tracker`` measures how long an outage has lasted.
- ``limits``: sets server-side timeouts.
- ``url`` and ``login``: turn a URL into a connection. ``asyncio_login`` starts from an ``AsyncEngine`` instead.
- ``sockets``: keeps child processes from inheriting connections.
- ``one_trip``: sends a whole transaction at once, so that the server doesn't hold locks while waiting for the client.

For the application's connections:

- ``foreign_session`` and ``borrowed``: run the relay's statements in a session that the application owns.
- ``unread_rows``: refuses to do that while the application is still reading a result.
- ``binary_values``: works around drivers that escape bytes wrongly. Every statement that binds bytes must use it.
- ``before_command``: reports each command before the driver sends it. ``statement_effects`` tells whether it commits.
- ``pools`` and ``pool_share``: keep the relay from leaking or exhausting the pool's connections.
- ``tcp_limits``: detects dead connections with TCP keepalives.
- ``interrupted``: discards a connection that was interrupted mid-statement.
- ``routing``: finds out where a Session sends its writes.
- ``driver_conflicts``: warns if the installed PyMySQL breaks the application's driver.
"""
