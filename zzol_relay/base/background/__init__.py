"""Infrastructure for background threads and asyncio tasks, independent of the database and Redis.

1. ``loops``: the backoff, logging and telemetry that all background loops share.
2. ``scheduler``: runs functions on threads, at intervals or once a day.
3. ``tasks``: starts, tracks and cancels asyncio tasks. On an application's event loop, always use its ``start_task``.
4. ``threads``: runs a call that may hang on a dedicated thread.
5. ``thread_pool``: runs blocking calls for asyncio code without using the application's executor. ``executors``
   provides long-lived threads, and keeps working after the main thread has returned.
6. ``liveness``: tracks when each loop last made progress.
7. ``event_loop``: creates event loops for background threads, using ``greenlet_loops`` under gevent or eventlet.
8. ``loop_calls``: forwards calls from other threads to an event loop.
9. ``loop_timer``: timeouts that don't count the time during which the event loop was blocked.
10. ``user_code``: keeps errors in the application's callbacks from ending our tasks.
11. ``supervisor``: fails the liveness probe if a long-lived task or thread ends unexpectedly.
12. ``callables``: tells whether an application's handler is async, and warns about callbacks that mustn't be.
13. ``loop_origin``: tells whether an object's event loop has closed or belongs to a parent process.
14. ``per_loop``: gives each event loop its own connections, and closes them when the loop ends.
15. ``stopping``: lets shutdown code finish although its caller is canceled.

The tables below list the background loops and their default intervals, under the names used in logs, metrics and
``health()``.

On threads::

    Loop             Interval     Purpose                                            Listed or started in

    In every process
    heartbeat        5 s          sends a heartbeat; checks which Redis is in use    app/process.py
    pauses           1 s          reads pauses, shards and the database's identity   app/process.py
    trim             5 s          trims the streams if Redis is full                 app/process.py
    dispatcher       on demand    publishes events that commits have handed off      outbox/after_commit.py
    settler          on demand    marks rows published by the after-commit path      outbox/after_commit.py

    In a worker
    poller-lease     0.75 s       takes or renews the poller's lease                 outbox/outbox.py
    probe            1.5-25 ms    runs the wake query to detect new rows             outbox/waker.py
    binlog           on demand    reads the binary log, with wake="binlog"           outbox/waker.py
    poller           0.5 s        claims and publishes rows that are due             outbox/outbox.py
    parking          0.5 s        parks rows that are held                           outbox/outbox.py
    loss-check       1 s          detects Redis data loss and lost commits           recovery/recovery.py
    scheduled        0.5 s        records scheduled events that are due              outbox/scheduled/
    scheduled-busy   5 s          records scheduled events in locked channels        outbox/scheduled/
    blocks           5 s          copies blocks between the database and Redis       hub/blocks/copier.py
    recovery         10 s         releases claims whose leases have expired          outbox/outbox.py
    retries          10 s         closes the failure records of finished retries     outbox/outbox.py
    cleanup          daily        deletes old rows; woken by the calendar thread     cleanup/cleanup.py
    overdue-cleanup  1 h          makes up for a missed cleanup                      cleanup/cleanup.py

As tasks, in a process with a hub::

    hub, hub outbox, hub presence, hub orders, hub inputs    1 s
    hub blocks, hub stalls                                   1 s
    hub announcements                                        a read that blocks for 0.2 s, or 2 s without joins
    the live reader                                          a read that blocks for 2 s
    hub positions, garbage (only in ``serve``)               10 s

Only while they are needed::

    the hub's overload timer                                 10 ms
    hub sessions, the Sentinel watcher                       0.5 s
    hub inbox, hub joins                                     1 s
    trimmer, in ``serve``, for each stream with groups       up to 30 s
    hub logins, with Django's ``with_hub``                   30 s
    hub keys                                                 300 s
    the circuit breakers, the dashboard's sampler, probes    on demand
    consumers, webhooks and projections                      see their packages
"""
