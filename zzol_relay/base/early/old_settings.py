"""The names of settings that the pre-release had. Only if one is used is ``compat.settings`` imported."""

RENAMED = {
    "backoff_base": "retry_delay",
    "backoff_cap": "retry_delay_max",
    "blocked_delay": "predecessor_wait",
    "born_lease": "poller_delay",
    "consumer_depth": "consumer_channel_capacity",
    "guard_done": "guard_retention",
    "guard_lock": "guard_lease",
    "probe_base": "reconnect_delay",
    "probe_cap": "reconnect_delay_max",
    "tail_deaf_after": "subscription_timeout",
    "tail_ttl": "sequence_ttl",
}
IGNORED = {
    "dispatch_batch": 500,
    "dispatch_queue": 10_000,
    "settle_linger": 0.02,
    "settle_queue": 20_000,
    "shard_retry": 5.0,
}
"""With their old defaults, which their attributes return."""

OLD_SETTINGS = {name: f"Use {today}." for name, today in RENAMED.items()}
"""Each of them, with the advice of its warning."""
OLD_SETTINGS |= dict.fromkeys(IGNORED, "It has no effect; remove it.")

OLD_METRICS = "ZZOL_OLD_METRICS"
"""The variable that adds the old names of metrics to a scrape."""
OLD_ROOMS = "ZZOL_OLD_ROOMS"
"""The variable that names the aggregate type of the rooms of a stream, for hubs of the pre-release."""
