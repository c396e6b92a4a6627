"""What is installed in the database besides the tables, and what a check reads about the server.

1. ``procedures.sql``: the stored procedures. ``procedures`` installs them.
2. ``identity``: the id of a deployment.
3. ``server_facts``: what ``zzol-relay check`` reads.
"""
