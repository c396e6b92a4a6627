"""What the processes of a deployment tell each other. A deployment is all processes that share the relay's tables.

1. ``pauses``: what a pause is, and which ones a process has to respect.
2. ``layouts``: how many shards each stream has now. ``direct_keys`` chooses the shards of direct events, also while the
   database is away.
3. ``sql``: the heartbeats, the streams and the pauses in the database.
4. ``redis``: what processes note in Redis.

``base/agreement.py`` says which retention holds when processes have different ones.

The database decides, because Redis may be an old copy. ``app/deployment_view.py`` keeps a process up to date.
"""
