"""The command that resends recorded events whose entries were deleted from Redis."""

from __future__ import annotations

import time
from datetime import UTC, datetime

MAX_CLOCK_SKEW_SECONDS = 60.0
"""The margin for comparing an entry ID, which uses the Redis clock, with the database's timestamps."""


def republish_trimmed_command(stream: str, oldest: float) -> str:
    """Return the command for a stream. ``oldest`` is the Unix timestamp in the ID of the oldest deleted entry."""
    # Other programs may use entry IDs that aren't timestamps, so clamp the time to the present.
    since = datetime.fromtimestamp(min(oldest, time.time()) - MAX_CLOCK_SKEW_SECONDS, UTC)
    return f"zzol-relay republish --stream {stream} --since {since:%Y-%m-%dT%H:%M:%S} --include-trimmed"
