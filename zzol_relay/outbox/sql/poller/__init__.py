"""The poller's SQL.

1. ``claim_query`` locks due rows with ``row_locks``, checks that they are next in their channels, and claims them.
2. ``predecessor_query`` checks whether an event's *predecessor*, the previous event in its channel, is published.
3. ``claims`` runs the claim in a transaction, and later settles, releases or fails the claimed rows.

You can skip the other modules on a first reading:

- ``scheduling`` chooses candidate rows for each claim, and reschedules rows that are waiting for a predecessor.
- ``failed_replays`` keeps a channel's replays in order if an earlier one fails.
- ``parking`` defines holds, and moves held rows out of the index range that claims scan.
- ``stale_claims`` releases the claims of dead pollers, and corrects due times after the clock has been set back.
"""
