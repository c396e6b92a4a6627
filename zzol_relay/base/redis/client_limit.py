"""Recognises that Redis has reached ``maxclients``. It then sends one error to a new connection, and closes it."""

from __future__ import annotations

PER_PROCESS = 20
"""About how many connections a busy process has to one server, whatever the number of shards."""
PER_CONSUMED_SHARD = 2

HINT = (
    f"raise maxclients in Redis: a process needs up to about {PER_PROCESS} connections, plus {PER_CONSUMED_SHARD} for"
    " each shard of each consumer, and 1 for each shard of a hub"
)


def is_client_limit(error: object) -> bool:
    """Whether an error, or its text, reports ``maxclients``.

    A node of a cluster says "max number of clients + cluster connections reached".
    """
    return "max number of clients" in str(error)
