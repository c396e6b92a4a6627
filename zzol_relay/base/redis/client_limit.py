"""Detect that Redis has reached ``maxclients``, in which case it sends each new connection an error and closes it."""

from __future__ import annotations

PER_PROCESS = 20
"""Approximate number of connections from a busy process to one server, excluding per-shard connections."""
PER_CONSUMED_SHARD = 2

HINT = (
    f"raise maxclients in Redis: a process needs up to about {PER_PROCESS} connections, plus {PER_CONSUMED_SHARD} for"
    " each shard of each consumer, and 1 for each shard of a hub"
)


def is_client_limit(error: object) -> bool:
    """Return whether an exception or error message says that ``maxclients`` has been reached.

    This also matches the wording used by cluster nodes: "max number of clients + cluster connections reached".
    """
    return "max number of clients" in str(error)
