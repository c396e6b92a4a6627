"""Limits for clients and rooms. All of them except ``lag_seconds`` are enabled by default.

A *strike* is a command that exceeds the rate limit and can't be explained by a network stall.
"""

from __future__ import annotations

import dataclasses
import math

from zzol_relay.base.config.parsing.times import DurationField, time_field
from zzol_relay.base.config.parsing.values import read_limit
from zzol_relay.base.errors import ConfigurationError

_MAX_BACKLOG_SECONDS = 15.0
"""How long a client's commands may queue in a lagging hub without counting as strikes."""
_MAX_STALL_SECONDS = 30.0
"""How long commands may be delayed in the network. This covers a 15 s outage, which TCP backoff can double."""
MIN_PROBE_INTERVAL_SECONDS = 0.25
"""The shortest interval between the regular pings that ``lag_seconds`` adds."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits and timeouts for a hub. Sizes are in bytes.

    A duration is a number of seconds, a ``timedelta``, or text such as ``"500ms"``.

    ::

        relay.hub("room", tokens=tokens, limits=Limits(connections=5000))

    Raises:
        ConfigurationError: A limit is not positive.
    """

    max_message: int = 128 * 1024
    """Maximum size of a WebSocket message from a client. A larger message closes the connection with code 1009. A
    reconnecting client may send all of its subscriptions and their tokens in one message.
    """
    max_data: int = 16 * 1024
    """Maximum size of the data that a client publishes, or sends with a call or a subscription."""
    messages_per_second: float = 20.0
    """Rate limit for each client's inputs: ``publish``, ``rpc`` and ``send``. Once ``messages_burst`` is used up,
    excess inputs are refused with error 111, or dropped and logged in the case of ``send``.

    Other commands are limited separately at the same rate, with a burst of about four times ``subscriptions``.
    """
    strikes: int = 40
    """How many commands may exceed the rate limit within about 20 seconds before the client is disconnected with code
    3013.

    Commands that arrive together after a network stall of up to 15 seconds don't count, as long as the client's average
    rate is within the limit.
    """
    frames_per_second: float = 200.0
    """Rate limit for each client's WebSocket frames, including pings and fragments. Once ``frames_burst`` is used up, a
    client that exceeds it is disconnected with code 3013.

    This limit is only enforced with the websockets library.
    """
    frames_burst: int = 1000
    """How many frames a client may send at once, not counting unfragmented messages delayed by a network stall."""
    connections: int = 10_000
    """Maximum number of connections to this hub. Additional connections are refused with HTTP 503."""
    subscriptions: int = 128
    """Maximum number of subscriptions per connection. Additional subscriptions are refused with error 106."""
    rooms: int = 50_000
    """Maximum number of channels with members on this hub. Clients that subscribe to an additional channel receive
    error 106 and retry.
    """
    room_connections: int = 2_000
    """Maximum number of members per channel on this hub. Additional clients receive error 106 and retry. A half-open
    connection counts until the hub closes it, so a player who switches networks may be kept out of a full channel for
    up to ``ping_interval`` plus ``ping_timeout``. Leave room for a second connection per player.
    """
    user_connections: int = 20
    """Maximum number of connections per user in one channel. Beyond that, the oldest is closed with code 3504."""
    handshake_timeout: DurationField = time_field(default=10.0)
    """Timeout for the opening handshake. The client then has the same amount of time to send ``connect``."""
    command_timeout: DurationField = time_field(default=10.0)
    """Timeout for a command, including your callback. When it expires, the callback is canceled and the client receives
    error 100.
    """
    max_delay: DurationField = time_field(default=0.25)
    """The latency target for load shedding: how long inputs may wait to be processed.

    If more inputs arrive than the process can handle within this time, the hub refuses some of them with a temporary
    error 100, and refuses new connections with HTTP 503. ``math.inf`` means no limit.
    """
    ping_interval: DurationField = time_field(default=25.0)
    """Time between pings."""
    ping_timeout: DurationField = time_field(default=10.0)
    """Time to wait for a pong."""
    refresh_grace: DurationField = time_field(default=25.0)
    """How long a client has to provide a new token after the old one expires."""
    kick_wait: DurationField = time_field(default=5.0)
    """Maximum time to spend delivering already committed events to a client that is being disconnected, unsubscribed or
    blocked. Delivery usually takes milliseconds.
    """
    lag_bytes: int = 16 * 1024
    """A client with more unsent bytes than this counts as lagging, and receives only the newest "latest only" event of
    each kind.
    """
    max_buffered: int = 1024 * 1024
    """Maximum number of unsent bytes per connection. Beyond that, the client is disconnected with code 3008.

    A client can recover missed events totaling half this size. There are two allowances on top of the limit: a single
    message larger than half the limit, and up to 25% more once a client has lagged behind "latest only" events.
    """
    replay_entries: int = 256
    """Maximum number of entries in each room's replay buffer, an in-memory cache for clients that reconnect."""
    replay_bytes: int = 256 * 1024
    """Maximum size of the data in each room's replay buffer. The newest entry is kept even if it is larger."""
    replay_total_bytes: int = 64 * 1024 * 1024
    """Maximum combined size of all replay buffers. Entries are evicted from empty rooms first, then from the least
    recently active rooms.
    """
    replay_linger: DurationField = time_field(default=120.0)
    """How long a room's replay buffer is kept after its last client has left."""
    history_entries: int = 20_000
    """Maximum number of a shard's entries to read from Redis for clients that have missed more than the replay buffer
    holds. Clients that are further behind start over without recovering.
    """
    history_bytes: int = 16 * 1024 * 1024
    """Maximum total size of the entries in one read from Redis for recovering clients. See ``history_entries``."""
    position_interval: DurationField = time_field(default=10.0)
    """How often the hub records in Redis which rooms have had no new events, so that their clients can still recover
    after trimming. Keep this well below the streams' retention period.
    """
    messages_burst: int | None = None
    """How many inputs a client may send at once. Defaults to ``messages_per_second``.

    To avoid losing inputs after a network stall, multiply the client's rate by the length of the stall. For example, 15
    inputs per second for 5 seconds need a burst of 75.
    """
    lag_seconds: DurationField = time_field(default=0.0)
    """How much later than usual a pong may arrive before the client counts as lagging. 0 turns this check off.

    Set it to 0.25 to keep "latest only" events fresh behind a proxy, whose buffers hide the lag from ``lag_bytes``.
    While the hub sends such events to a WebSocket client, it then pings that client about four times per second. The
    client must answer every ping, as the official libraries do.
    """

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if value is None and field.name == "messages_burst":
                continue
            is_whole = field.type in (int, "int", "int | None")
            if not isinstance(value, int | float) or (value == math.inf and not is_whole):
                value = read_limit(field.name, value, whole=is_whole)
                object.__setattr__(self, field.name, value)
            if value == 0 and field.name == "lag_seconds":
                continue
            # Unlike "value <= 0", this also rejects NaN.
            if not value > 0:
                raise ConfigurationError(f"Limits.{field.name} must be above 0, not {value!r}")


class TokenBucket:
    """Allows ``rate`` messages per second, in bursts of up to ``burst``. ``now`` is in seconds, on any clock."""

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


class StallTolerantBucket(TokenBucket):
    """A token bucket that saves overflowing tokens in a reserve, up to ``_MAX_STALL_SECONDS`` worth.

    After a network stall, TCP delivers all delayed messages at once. The reserve distinguishes this from a flood: a
    client that kept to the rate limit has saved a token for each delayed message, while a flooding client or a new
    connection has saved none.
    """

    _saved = 0.0

    def take(self, now: float) -> bool:
        self._refill(now)
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def take_delayed(self, now: float) -> bool:
        """Take a token from the reserve, falling back to the regular bucket."""
        self._refill(now)
        if self._saved >= 1:
            self._saved -= 1
        elif self._tokens >= 1:
            self._tokens -= 1
        else:
            return False
        return True

    def _refill(self, now: float) -> None:
        if now > self._updated:
            self._tokens += (now - self._updated) * self._rate
        self._updated = now
        if self._tokens > self._burst:
            overflow = self._tokens - self._burst
            self._saved = min(_MAX_STALL_SECONDS * self._rate, self._saved + overflow)
            self._tokens = self._burst


def input_bucket(limits: Limits, now: float) -> StallTolerantBucket:
    burst = limits.messages_burst or limits.messages_per_second
    return StallTolerantBucket(limits.messages_per_second, max(1.0, burst), now)


def frame_bucket(limits: Limits, now: float) -> StallTolerantBucket:
    rate = limits.frames_per_second
    if limits.lag_seconds:
        # Raise the rate to cover the pongs for lag probes: up to two per interval while a client is lagging.
        rate += 2 / MIN_PROBE_INTERVAL_SECONDS
    return StallTolerantBucket(rate, limits.frames_burst, now)


class CommandLimiter:
    """Rate-limits one client's commands, and decides when to disconnect the client for flooding."""

    def __init__(self, limits: Limits, now: float) -> None:
        rate = limits.messages_per_second
        # A client that reconnects subscribes to all its channels at once, and may ask for their presence and history.
        others_burst = 4 * limits.subscriptions + rate
        self._max_unanswered = 4 * limits.subscriptions + max(rate, limits.messages_burst or 0)
        self._inputs = input_bucket(limits, now)
        self._others = StallTolerantBucket(rate, others_burst, now)
        self._strikes = TokenBucket(limits.strikes / 20.0, limits.strikes, now)
        self._hub_lag_allowance = TokenBucket(rate, _MAX_BACKLOG_SECONDS * rate, now)

    def allows(self, is_input: bool, unanswered: int, now: float) -> bool:
        bucket = self._inputs if is_input else self._others
        return unanswered < self._max_unanswered and bucket.take(now)

    def has_room_for(self, waiting: int) -> bool:
        return waiting <= self._max_unanswered

    def tolerates_refusal(self, now: float, *, is_input: bool = True, hub_is_late: bool = False) -> bool:
        """Count a refused command, and return whether the client may stay connected.

        ``hub_is_late`` grants an extra allowance, because a lagging hub reads queued commands in a burst.
        """
        bucket = self._inputs if is_input else self._others
        if bucket.take_delayed(now):
            return True
        return (hub_is_late and self._hub_lag_allowance.take(now)) or self._strikes.take(now)
