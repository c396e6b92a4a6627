# Alert rules for Prometheus. `runbook` is the section of docs/operations.md that says what to do.
# One process at a time reports the gauges of the database: use max(), never sum(). When that process dies, they are
# missing for up to 90 seconds. max_over_time() keeps an alert from ending meanwhile.
# increase() does not see the first value of a counter. "or ... unless last_over_time(...)" does.
groups:
  - name: zzol_relay
    rules:
      - alert: NoWorker
        expr: min(zzol_worker_heartbeat_age_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: No worker is running, so retries, repairs and cleanup have stopped.
          runbook: docs/operations.md#noworker
      - alert: OutboxStuck
        expr: max(zzol_outbox_oldest_unpublished_age_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The oldest event in the outbox backlog has waited over a minute to be published.
          runbook: docs/operations.md#outboxstuck
      - alert: ScheduledEventsLate
        expr: max(zzol_scheduled_late_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: A scheduled event is more than a minute overdue.
          runbook: docs/operations.md#scheduledeventslate
      - alert: OutboxNotWatched
        expr: absent(zzol_outbox_backlog{status="PENDING"})
        for: 5m
        labels: {severity: page}
        annotations:
          summary: No process is reporting the outbox backlog. The database may be down, or Prometheus may not be scraping the relay.
          runbook: docs/operations.md#outboxnotwatched
      - alert: DeadLetters
        expr: max(max_over_time(zzol_outbox_backlog{status="DEAD_LETTER"}[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Dead letters in the outbox are waiting to be replayed or discarded.
          runbook: docs/operations.md#deadletters
      - alert: UndoneEvents
        expr: max(max_over_time(zzol_outbox_undone_events[5m])) > 0
        labels: {severity: page}
        annotations:
          summary: The database lost transactions whose events were already published.
          runbook: docs/operations.md#undoneevents
      - alert: RedisUnavailable
        expr: zzol_circuit_open > 0 or zzol_direct_circuit_open > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Redis is unavailable to a relay process.
          runbook: docs/operations.md#redisunavailable
      - alert: RedisLostData
        expr: max(max_over_time(zzol_redis_lost_shards[5m])) > 0
        labels: {severity: page}
        annotations:
          summary: Redis lost recorded events that the worker isn't resending automatically.
          runbook: docs/operations.md#redislostdata
      - alert: LossCheckBehind
        # Without a worker or without Redis, other alerts fire. A check that fails may have no new events to look up.
        expr: >-
          (max(zzol_redis_unverified_age_seconds) > 60
          or sum(increase(zzol_loop_failures_total{loop="loss-check"}[3m])) > 0
          and max(zzol_redis_unverified_age_seconds))
          unless (min(zzol_worker_heartbeat_age_seconds) > 60 or max(zzol_circuit_open) > 0)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The check for Redis data loss is behind or failing, so lost events would not be resent.
          runbook: docs/operations.md#losscheckbehind
      - alert: ShardUnusable
        expr: increase(zzol_redis_shards_unusable_total[10m]) > 0
        labels: {severity: page}
        annotations:
          summary: Redis is up, but a shard is rejecting writes.
          runbook: docs/operations.md#shardunusable
      - alert: SubscriptionDeaf
        expr: zzol_subscription_deaf_readers > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A process's subscription is getting no response from Redis, so its clients aren't receiving events.
          runbook: docs/operations.md#subscriptiondeaf
      - alert: SubscriptionMissedEntries
        expr: >-
          increase(zzol_subscription_missed_total[10m]) > 0
          or zzol_subscription_missed_total > 0
          unless last_over_time(zzol_subscription_missed_total[1h] offset 10m)
        labels: {severity: ticket}
        annotations:
          summary: Events were trimmed from Redis before a subscription read them.
          runbook: docs/operations.md#subscriptionmissedentries
      - alert: StreamHeldUp
        # A wait for the consumer's rate or own retry delays doesn't count. "or" covers processes without that metric.
        expr: >-
          max by (consumer, stream_key) (
          (zzol_consumer_oldest_age_seconds - zzol_consumer_planned_wait_seconds)
          or zzol_consumer_oldest_age_seconds) > 300
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A consumer is more than five minutes behind, which keeps its stream from being trimmed.
          runbook: docs/operations.md#streamheldup
      - alert: ConsumerNotRunning
        expr: >-
          group by (consumer) (last_over_time(zzol_consumer_oldest_age_seconds[1d]))
          unless on (consumer) zzol_consumer_oldest_age_seconds
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A consumer that ran in the last day is no longer running in any process.
          runbook: docs/operations.md#consumernotrunning
      - alert: ConsumerNeverStarted
        expr: max by (stream) (zzol_consumer_missing_seconds) > 30
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Events are waiting in a stream that has groups=True, but no consumer.
          runbook: docs/operations.md#consumerneverstarted
      - alert: ConsumerFails
        expr: max by (consumer) (zzol_consumer_failing_attempts) >= 5
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A consumer has failed at least five times in a row on the same event.
          runbook: docs/operations.md#consumerfails
      - alert: ConsumerDeadLetters
        expr: max by (consumer) (max_over_time(zzol_consumer_dead_letters[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A consumer has dead letters that are waiting to be replayed or discarded.
          runbook: docs/operations.md#consumerdeadletters
      - alert: EventsCompensated
        expr: >-
          increase(zzol_consumer_entries_total{outcome="compensated"}[10m]) > 0
          or zzol_consumer_entries_total{outcome="compensated"} > 0
          unless last_over_time(zzol_consumer_entries_total{outcome="compensated"}[1h] offset 10m)
        labels: {severity: ticket}
        annotations:
          summary: A task or consumer gave up on events and compensated them, for example with refunds.
          runbook: docs/operations.md#eventscompensated
      - alert: ConsumerLostEntries
        expr: >-
          increase(zzol_consumer_entries_total{outcome="lost"}[10m]) > 0
          or zzol_consumer_entries_total{outcome="lost"} > 0
          unless last_over_time(zzol_consumer_entries_total{outcome="lost"}[1h] offset 10m)
        labels: {severity: page}
        annotations:
          summary: Events were deleted from Redis before a consumer handled them.
          runbook: docs/operations.md#consumerlostentries
      - alert: StreamTrimmedByTime
        expr: max by (stream_key) (zzol_consumer_trimmed_after_seconds) > 0
        labels: {severity: ticket}
        annotations:
          summary: A process is trimming a stream by age, even if consumers haven't read the events.
          runbook: docs/operations.md#streamtrimmedbytime
      - alert: PauseForgotten
        expr: max by (kind, name) (zzol_paused) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A consumer or stream has been paused for over an hour.
          runbook: docs/operations.md#pauseforgotten
      - alert: LoopSilent
        expr: zzol_live == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A background loop in a relay process is hung.
          runbook: docs/operations.md#loopsilent
      - alert: ClaimsExpire
        # A sum, because another worker takes over each time. One crash counts for only ten minutes.
        expr: >-
          sum(increase(zzol_outbox_recovered_total[10m]) > 0
          or zzol_outbox_recovered_total > 0
          unless last_over_time(zzol_outbox_recovered_total[1h] offset 10m))
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Claims on outbox rows keep expiring (stale leases), which means that workers are crashing or hanging.
          runbook: docs/operations.md#claimsexpire
      - alert: CommitsWait
        # One slow commit counts for only five minutes.
        expr: >-
          sum(rate(zzol_outbox_commit_wait_seconds_bucket{le="0.1"}[5m]))
          / sum(rate(zzol_outbox_commit_wait_seconds_count[5m])) < 0.99
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: More than 1% of commits wait over 100 ms for their events to be published.
          runbook: docs/operations.md#commitswait
      - alert: ClientsDropped
        expr: sum(rate(zzol_hub_closed_total{reason="slow"}[5m])) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Hubs are disconnecting clients that read too slowly.
          runbook: docs/operations.md#clientsdropped
      - alert: HubOverloaded
        # Clients that reconnect all at once count for only two minutes.
        expr: sum(rate(zzol_hub_refused_total{reason="overload"}[2m])) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Hubs are overloaded, and are refusing client inputs and new connections.
          runbook: docs/operations.md#huboverloaded
