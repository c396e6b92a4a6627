"""The state that the processes of a deployment share. A deployment is all processes that share the relay's tables.

1. ``pauses``: what a pause is, and which ones a process has to respect.
2. ``layouts``: how many shards each stream has now. It chooses the shards of direct events, also while the
   database is unavailable.
3. ``sql``: the heartbeats, the streams and the pauses in the database.
4. ``redis``: the shared state in Redis.

``base/effective_settings`` resolves the retention when processes are configured differently.

The database is the source of truth, because Redis may be an old copy. ``app/deployment_view.py`` keeps a process up to
date.
"""
