"""Limits for clients and rooms. All of them are on by default.

A *strike* is a command above the rate limit.
"""

from __future__ import annotations

import dataclasses

from zzol_relay.base.config.parsing.values import read_limit
from zzol_relay.base.early.lazy_adapters import with_old_names
from zzol_relay.base.errors import ConfigurationError

_MAX_BACKLOG_SECONDS = 15.0
"""How long a client's commands may queue in a lagging hub without counting as strikes."""


# old_names.attach() wraps the constructor: old calls go to compat.hub.values.limits.
@with_old_names  # compat
@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of a hub. Times are in seconds, sizes in bytes. Raises ``ConfigurationError`` if one is not positive."""

    max_message: int = 128 * 1024
    """Size of a client's WebSocket message; a larger one closes it with 1009. After a reconnect, all subscriptions of a
    client may come in one message, with their tokens."""
    max_data: int = 16 * 1024
    """Size of the data that a client publishes, or sends with a call or a subscription."""
    messages_per_second: float = 20.0
    """Publications and calls of a client, with a burst of the same number. Further ones are refused with error 111.
    Other commands have the same rate, with a burst of four for each of ``subscriptions``."""
    strikes: int = 40
    """Commands above the rate within about 20 s, after which the client is closed with 3013."""
    frames_per_second: float = 200.0
    """WebSocket frames of a client, including pings and fragments. The client is closed with 3013 if it sends more and
    ``frames_burst`` is used up. Works with the websockets library only."""
    frames_burst: int = 1000
    """Frames that a client may send at once."""
    connections: int = 10_000
    """Connections of this hub. Further ones are refused with 503."""
    subscriptions: int = 128
    """Channels of one connection. Further ones are refused with error 106."""
    rooms: int = 50_000
    """Channels with members on this hub. Clients of further ones get error 106, and try again."""
    room_connections: int = 2_000
    """Members of a channel on this hub. Further ones get error 106, and try again."""
    user_connections: int = 20
    """Connections of one user in one channel. A further one closes the oldest with 3504."""
    handshake_timeout: float = 10.0
    """Time for the opening handshake, and again for the client to send ``connect``."""
    command_timeout: float = 10.0
    """Time for a command, with your callback. After it, the callback is cancelled and the client gets error 100."""
    max_delay: float = 0.25
    """How long inputs may wait for the process. If more arrive than it can do within this time, some are refused with
    a temporary error 100, and new connections with 503."""
    ping_interval: float = 25.0
    """Time between pings."""
    ping_timeout: float = 10.0
    """Time to wait for a pong."""
    refresh_grace: float = 25.0
    """Time that a client has to bring a new token after the old one has expired."""
    kick_wait: float = 5.0
    """How long a client that is disconnected, unsubscribed or blocked waits for the events that were committed before.
    Usually they take milliseconds."""
    lag_bytes: int = 16 * 1024
    """A client with more unsent bytes lags. It gets only the newest of each kind of "latest only" events."""
    max_buffered: int = 1024 * 1024
    """Unsent bytes of a connection. The client is closed with 3008 if there are more. It can recover half as much.
    One message of more than half this size is allowed on top."""
    replay_entries: int = 256
    """Entries of a room that are kept in memory for clients that reconnect."""
    replay_bytes: int = 256 * 1024
    """Size of the data of these entries. The newest entry is kept even if it is larger."""
    replay_total_bytes: int = 64 * 1024 * 1024
    """Size of these entries for all rooms together. Rooms without clients are evicted first, then quiet ones."""
    replay_linger: float = 120.0
    """How long the entries of a room are kept after the last client has left."""
    history_entries: int = 20_000
    """Entries of a shard that are read from Redis for clients that have missed more than is in memory. Clients that
    are further behind start afresh."""
    history_bytes: int = 16 * 1024 * 1024
    """Size of these entries."""
    position_interval: float = 10.0
    """How often the hub records in Redis which rooms are quiet. Keep it well below the retention of the streams."""

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if not isinstance(value, int | float):
                value = read_limit(field.name, value, whole=field.type in (int, "int"))
                object.__setattr__(self, field.name, value)
            # "not value > 0" refuses NaN too.
            if not value > 0:
                raise ConfigurationError(f"Limits.{field.name} must be above 0, not {value!r}")


class TokenBucket:
    """Allows ``rate`` messages per second, and ``burst`` at once. Times are in seconds of any clock."""

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._updated = now

    def take(self, now: float) -> bool:
        self._tokens = min(self._burst, self._tokens + max(0.0, now - self._updated) * self._rate)
        self._updated = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


class CommandLimiter:
    """Decides which commands of a client to refuse, and when to close it."""

    def __init__(self, limits: Limits, now: float) -> None:
        rate = limits.messages_per_second
        # A client that reconnects subscribes to all its channels at once, and may ask for their presence and history.
        self._burst = 4 * limits.subscriptions + rate
        self._inputs = TokenBucket(rate, max(1.0, rate), now)
        self._others = TokenBucket(rate, self._burst, now)
        self._strikes = TokenBucket(limits.strikes / 20.0, limits.strikes, now)
        self._backlog = TokenBucket(rate, _MAX_BACKLOG_SECONDS * rate, now)

    def allows(self, is_input: bool, unanswered: int, now: float) -> bool:
        bucket = self._inputs if is_input else self._others
        return unanswered < self._burst and bucket.take(now)

    def has_room_for(self, waiting: int) -> bool:
        return waiting <= self._burst

    def tolerates_refusal(self, now: float, *, hub_is_late: bool = False) -> bool:
        """Whether the client may stay after one more refusal. A lagging hub reads queued commands in a burst."""
        return (hub_is_late and self._backlog.take(now)) or self._strikes.take(now)
