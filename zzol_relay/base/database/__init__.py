"""The tables, the connections, and the SQL that several features share. A feature has its own in its folder ``sql``.

1. ``tables``: what is stored, and why. ``row_status`` has the states of an event's row.
2. ``connections``: the connections, and what errors mean. ``dialect``: where MySQL, MariaDB and SQLite differ.
   ``by_key``: changes a list of rows, and locks no others.
3. ``leases``: work that only one process does at a time.
4. ``failed_attempts``: the log of failed attempts. ``audit``: the log of what operators did.
5. ``identity``: the id of a deployment.
6. ``migrate``: installs the tables. ``early_tables`` recognises those that have to be converted.
7. ``sqlalchemy_private`` and ``driver_private``: the private parts of those libraries that the relay needs.

``docs/running/connections.md`` lists the timeout of each wait.
"""
