"""Parts of the relay's messages that its own code looks for.

The code that writes such a message and the code that matches it must both use these constants. The stored ones can
never change, because rows and heartbeats from other releases contain them. ``database.failed_attempts`` defines those
that decide which retries a discard skips.
"""

# Stored

REPLAY_DECLINED = "declined: later events"
"""The start of a dead letter's error if a later event was applied. The dashboard's templates match it too."""
ALL_TYPES = "all types"
"""A heartbeat's value for a consumer that has no ``types``."""
OLDER_THAN_OUTBOX = "older than the outbox keeps"
"""Part of the reason for a data loss that the outbox can't repair."""
SENTINEL_REFUSES_LOGIN = "it refuses the login"
"""Part of a connection error, which can become an event's last error."""

# Sent to clients

STATE_IS_BEHIND = "the state of the room is behind; try again"

# Only raised

NOT_DURABLE = "is not durable"
