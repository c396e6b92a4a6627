"""What tasks and webhooks share: making a *call* to another service without holding a transaction.

A call can't be part of a transaction, so each event goes through three steps: *check* the inbox, call, and *record* the
outcome in the inbox. Because recording comes last, a crash can repeat a call but never lose one. A lane stays taken
until its outcome is committed, so a crash repeats only each channel's latest call.

1. ``inbox``: the check and the record.
2. ``execution``: the base class of tasks and webhooks, which decides whether a call may start.
3. ``replays``: attempts a replay. ``busy_lanes`` makes it take turns with live calls in the same channel.
4. ``rate``: limits the calls of all processes together.

**Only the shard's lease keeps two processes from calling for the same channel,** since no database lock is held. A
lease ends silently while Redis is unreachable, so each call first tests it against the process's own clock. For the
same reason, a shard moves only when it has no calls in flight. Its process hands it over in these steps:

1. It stops taking the shard's events and waits up to half a second. If all calls finish in that time, the shard moves.
2. Otherwise, it postpones the move until the slow calls finish. Meanwhile, it resumes the shard's other channels, so
   that one slow call doesn't stall them all.
3. It stops again, and waits much longer. If a call still hasn't finished, it returns to step 2.

Replays continue while a move is postponed. After a failover, or without its database, a process gives up the lease even
if a task's call is still hanging.

**A replay never overlaps a live call in the same channel.** It runs in the process that reads the channel, where the
two take turns. The replay also locks its dead letter so that it can't be discarded, and its lane in case the shard
moves to another process. Each running replay therefore holds a connection.
"""
