"""Monitoring and operator tools. The command line and the dashboard are both built on this package.

A ``Sample`` is a status snapshot of the deployment, and a *finding* is a diagnosed problem, with advice. A process is
*silent* if its heartbeat is stale. To *move* a row is to replay, retry or discard it.

1. ``operator``: makes the tools, such as ``relay.retries``.
2. The tools: ``retries``, ``undone``, ``pauses``, ``republish``, ``clients``, and ``find`` with its
   ``event_history``. ``job_results`` counts the outcomes of a bulk replay, retry or discard.
3. ``process_health``: whether this process is live and ready.
4. ``sampler`` reads the state of all processes into a ``sample``, with ``trends``, ``last_hour`` and ``neighbours``.
   ``partner_conflicts`` compares it with other databases that feed the same Redis.
5. ``diagnosis`` turns a sample into findings, with ``slow_handlers``, ``redis_connections``, and ``disagreements``
   about the ``compared_settings``. ``checks`` and ``cautions`` add lines to ``zzol-relay check``.
6. ``foreign_shards``: keeps the tools of a copy of the database away from production.
7. ``formatting``: human-readable times and counts.
8. ``sql`` and ``redis``: the queries that only operators need.

This layer is above the features, and may import them. A change of a stream's shards is the feature ``reshard``, and
``dead_letters`` is a feature too.

Reads are limited, so that they stay cheap in an incident. Counts of outbox rows and undone events stop at 100,001. An
``unchecked:`` warning appears beyond 20,000 retries, 1,000 waiting events, 1,000 processes, or 200 blocking dead
letters if over 200 events are unpublished. The dashboard can take 30 seconds to notice a new shard or a broken
procedure.

Causes and previews cover 5,000 events. In a list of over 25,000, an action takes only the counted ones, unless the
operator counts all. A cause splits when a deployment moves its line, and has no line after ``inbox_retention``.
"""
