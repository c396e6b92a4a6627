"""``Settings`` and ``Stream``.

Arguments override environment variables (``ZZOL_POLL_INTERVAL``), which override the defaults. A variable that ends
with ``_FILE`` names a file that holds the value (``ZZOL_DATABASE_URL_FILE``).
"""

from __future__ import annotations

import functools
import math
import os
import re
import reprlib
import zoneinfo
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

import msgspec
from msgspec import Meta

from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.config.parsing.values import read, suggestion
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.gate import GatedUrl
from zzol_relay.base.reporting.masking import mask_value

_log = get_logger("zzol_relay.settings")

ENV_PREFIX = "ZZOL_"

DEFAULT_WAKE_INTERVAL = 0.025
"""A default that doubles as a "not set" sentinel.

It is compared by identity: an explicit ``wake_interval`` is a different object, even if its value is the same.
"""

UNSET_DEFAULTS: Mapping[str, Any] = {
    "retention": float(24 * 3600),
    "audit_retention": float(90 * 24 * 3600),
    "inbox_retention": float(7 * 24 * 3600),
    "checkpoint_retention": float(90 * 24 * 3600),
    "on_dead_letter": "SKIP".lower(),
}
"""Defaults for the deployment-wide settings, which also serve as "not set" sentinels.

The values are computed at run time, so that a literal in user code can never be the same object.
"""
DEFAULT_STREAM_RETENTION = float(10 * 60)
"""The default and "not set" sentinel for a stream's ``retention``."""
MAX_RETENTION_SECONDS = 1000 * 365 * 24 * 3600.0
"""Stands in for an infinite retention period, which JSON and date arithmetic can't represent."""

STORED_NAMES = frozenset({"table_prefix", "schema", "key_prefix", "source", "consumer_name"})
"""Settings under whose exact values data may be stored, so a doubtful spelling is neither refused nor corrected."""

_SERVER_VARIABLES = frozenset({"host", "port", "probe_port", "origins", "presence"})
"""Variables used only by ``zzol-relay serve``. Other processes tolerate them, as they may share its environment."""

_KUBERNETES_VARIABLE = re.compile(
    r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)=|\w+_PORT=(tcp|udp|sctp)://"
)
"""Matches the variables that Kubernetes sets for each service. For a ``zzol-...`` service, they have our prefix."""

_NAME = "letters, digits, dots, _ and -"

Seconds = Annotated[float, Meta(gt=0, extra={"unit": "s"})]
SecondsOrZero = Annotated[float, Meta(ge=0, extra={"unit": "s"})]
TableRetention = Annotated[float, Meta(gt=0, extra={"unit": "s", "needs_unit_below": 86400, "unlimited": True})]
StreamRetention = Annotated[float, Meta(ge=0, extra={"unit": "s", "needs_unit_below": 60, "unlimited": True})]
Count = Annotated[int, Meta(gt=0)]
Bytes = Annotated[int, Meta(gt=0, extra={"unit": "bytes"})]
Secret = Annotated[str, Meta(extra={"secret": True})]
KeyPrefix = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,31}$", extra={"example": f"up to 32 {_NAME}, like game-1"})
]
TablePrefix = Annotated[
    str,
    Meta(pattern=r"^([a-z][a-z0-9_]{0,23})?$", extra={"example": "up to 24 small letters, digits and _, like zzol_"}),
]
SchemaName = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_$-]{0,63}$", extra={"example": "up to 64 letters, digits, _, $ and -"})
]
StreamName = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z", extra={"example": f"up to 64 {_NAME}, like room"})
]
TimeOfDay = Annotated[
    str, Meta(pattern=r"^([01][0-9]|2[0-3]):[0-5][0-9]$", extra={"example": "00:00 to 23:59", "time_of_day": True})
]


class _Named(msgspec.Struct, frozen=True):
    """Holds a stream's only positional field, because ``kw_only`` applies to all the fields of a class."""

    name: StreamName


class Stream(_Named, frozen=True, kw_only=True):
    """A named log of events. The stream ``room`` holds the events of every ``room:...`` channel.

    ::

        Stream("room", shards=4, retention="1h")

    All arguments after ``name`` are keyword-only.

    ``durable``, ``keep`` and ``retention`` are stored in the database, and a process that omits them leaves the stored
    values unchanged. To restore the defaults, pass ``durable=False``, ``keep=0`` and ``retention=600``. ``groups``
    stays in effect while any running process sets it, for about ten minutes afterward, and for as long as the stream
    has a consumer group.

    Args:
        name: The part of a channel name before the colon: up to 64 ASCII letters, digits, ``.``, ``_`` and ``-``,
            starting with a letter or digit.
        shards: The number of Redis keys (partitions) that share the load, up to 1024. If a channel has a key, all of
            its events go to the same shard. To change the number later, run ``zzol-relay reshard``.
        retention (float | str | timedelta): Approximately how many seconds Redis keeps events. The default is 600. Use
            0 to keep them forever.
        groups: Set this if consumers read the stream. Redis then keeps events until all consumers have handled them.
        durable: Base WebSocket clients' positions (offsets) on the outbox, so that clients can resume even after Redis
            data loss.
        keep (float | str | timedelta | None): How many seconds the outbox keeps this stream's events, up to 100 years.
            It applies only if it is longer than the stream's and the relay's ``retention``.

    Raises:
        ConfigurationError: A value is invalid.
    """

    shards: Annotated[int, Meta(ge=1, le=1024)] = 1
    retention: StreamRetention = DEFAULT_STREAM_RETENTION
    groups: bool = False
    durable: bool | None = None
    keep: Annotated[float, Meta(ge=0, le=36500 * 86400, extra={"unit": "s", "needs_unit_below": 86400})] | None = None

    if TYPE_CHECKING:
        # The constructor accepts durations in any supported format, but the attributes always hold seconds.
        def __init__(
            self,
            name: str,
            *,
            shards: int = ...,
            retention: float | str | timedelta = ...,
            groups: bool = ...,
            durable: bool | None = ...,
            keep: float | str | timedelta | None = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        for name, kind in _type_hints(type(self)).items():
            given = getattr(self, name)
            # A float needs no unit, because copying a stream declared with "30s" passes in 30.0.
            value = read(f"stream {self.name!r}: {name}", given, kind, is_seconds=type(given) is float)
            # Leave a number of seconds as it is, because the default retention is recognized by identity.
            is_seconds = isinstance(value, float) and isinstance(given, int | float)
            if not is_seconds:
                msgspec.structs.force_setattr(self, name, value)
        if self.retention == math.inf:
            # Redis and the database store whole milliseconds, with 0 for forever.
            msgspec.structs.force_setattr(self, "retention", 0.0)

    def __reduce__(self) -> tuple[Any, ...]:
        # Omit sentinel defaults. Unpickling would create new objects, which would look like explicit values.
        given = msgspec.structs.asdict(self)
        if self.retention is DEFAULT_STREAM_RETENTION:
            del given["retention"]
        return functools.partial(type(self), **given), ()

    @property
    def trim_ms(self) -> int:
        """The age in milliseconds beyond which entries are trimmed when a new one is added, or 0 for no trimming.

        This is 0 for streams with consumer groups, because the consumers trim those streams.
        """
        return 0 if self.groups else round(self.retention * 1000)


def by_name(streams: Iterable[Stream]) -> dict[str, Stream]:
    """Index streams by name. Raise ``ConfigurationError`` for duplicate names or items that aren't a ``Stream``."""
    named: dict[str, Stream] = {}
    given = tuple(streams) if isinstance(streams, Iterable) else (streams,)
    for stream in given:
        if not isinstance(stream, Stream) or isinstance(streams, Stream):
            raise ConfigurationError(f"streams must be a list such as [Stream('room')], not {reprlib.repr(streams)}")
        if stream.name in named:
            raise ConfigurationError(f"stream {stream.name!r} is declared twice")
        named[stream.name] = stream
    return named


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A relay's settings. Durations are numbers of seconds, or strings with a unit: ``"500ms"``, ``"10m"``."""

    database_url: str = ""
    """URL of the database that holds the outbox, used by the command line. In Python, pass an engine or a URL as the
    first argument to ``Relay``."""
    redis_url: str = "redis://127.0.0.1:6379/0"
    """The Redis URL: ``redis://``, ``valkey://``, ``unix://``, ``sentinel://host:port,host:port/service/db`` or
    ``cluster://host:port,host:port``. For TLS, append ``s`` to any scheme except ``unix``, as in ``rediss://``."""

    table_prefix: TablePrefix = "zzol_"
    """Prefix for the relay's table names."""
    schema: SchemaName | None = None
    """The MySQL database that holds the tables. Defaults to the connection's database."""
    key_prefix: KeyPrefix = "zzol"
    """Prefix for all of the relay's Redis keys."""
    source: str = "zzol-relay"
    """Value of the CloudEvents ``source`` attribute on every event."""

    mode: Literal["hybrid", "polling"] = "hybrid"
    """``hybrid`` publishes events right after the commit for low latency, and uses polling as a fallback. ``polling``
    leaves all publishing to the poller."""
    on_dead_letter: Literal["skip", "block"] = UNSET_DEFAULTS["on_dead_letter"]
    """Whether a channel continues after a dead letter (``skip``), or waits until an operator replays or discards the
    dead letter (``block``). This setting is deployment-wide."""
    max_payload_bytes: Annotated[int, Meta(gt=0, lt=1 << 24, extra={"unit": "bytes"})] = 256 * 1024
    """Maximum size of an event's JSON payload. It must be under 16 MiB to fit in the database column."""
    tracing: bool = False
    """Attach the current OpenTelemetry span to events as ``traceparent``. Requires the ``otel`` extra."""

    commit_wait: SecondsOrZero = 0.25
    """How long ``commit()`` waits for its events to be published. If this timeout expires, the events are still
    published later."""
    poller_delay: Seconds = 2.0
    """Grace period for a process to publish the events it recorded, before the poller takes over. It adds to the
    latency after a crash."""
    poll_interval: Seconds = 0.5
    """Interval between outbox polls when there is nothing to publish. A shorter interval lowers the latency of polled
    events, at the cost of more queries."""
    wake: Literal["probe", "binlog", "off"] = "probe"
    """How the poller detects scheduled events and events from ``CALL zzol_record`` with low latency.

    ``probe`` runs the wake query, a frequent check for due events. ``binlog`` also reads the binary log. With ``off``,
    these events wait for the next poll, as they always do in ``polling`` mode and on SQLite.
    """
    wake_interval: Seconds = DEFAULT_WAKE_INTERVAL
    """A fixed interval between wake queries, which trades latency for database load. If unset, the interval is 25 ms,
    and shrinks while ``zzol_record`` events are arriving.

    Keep it below ``poll_interval``.
    """
    batch_rows: Annotated[int, Meta(ge=1, le=5000)] = 500
    """Maximum batch size: the number of events that the poller can claim at once."""
    batch_bytes: Bytes = 4 * 1024 * 1024
    """Maximum size of the poller's batches in bytes. An event that exceeds it is claimed on its own."""
    claim_lease: Seconds = 30.0
    """Visibility timeout for claimed events: how long a poller has to finish publishing them.

    If the poller hangs for longer, another process takes over. If the poller's process dies, the next poller takes over
    its events without waiting for this timeout.
    """
    poller_lease: Seconds = 3.0
    """Failover timeout for leader election. Only the leader runs the poller. If the leader dies, another process takes
    over after this timeout."""
    recovery_interval: Seconds = 10.0
    """How often to scan for stale leases (expired claims) and requeue their events."""

    max_attempts: Count = 10
    """Retry limit. An event becomes a dead letter after this many failed attempts to publish or consume it. Failures
    caused by outages don't count."""
    retry_delay: Seconds = 0.5
    """Initial delay of the exponential backoff between retries. It doubles with each further failure, up to
    ``retry_delay_max``. Random jitter removes up to half of each delay."""
    retry_delay_max: Seconds = 60.0
    """Maximum backoff between retries, before jitter is applied."""
    predecessor_wait: Seconds = 0.2
    """Delay before rechecking an event that is waiting for an earlier event in its channel to be published. Recently
    recorded events are rechecked sooner."""

    retention: TableRetention = UNSET_DEFAULTS["retention"]
    """How long the outbox keeps published and discarded events. The daily cleanup deletes older ones, unless their
    stream keeps them longer or a consumer group still needs them. This setting is deployment-wide."""
    audit_retention: TableRetention = UNSET_DEFAULTS["audit_retention"]
    """How long the audit log keeps its records of operator actions. This setting is deployment-wide."""
    cleanup_at: TimeOfDay = "04:00"
    """When the daily cleanup runs."""
    cleanup_timezone: str = "UTC"
    """The time zone of ``cleanup_at``, for example ``Asia/Seoul``."""
    cleanup_batch: Annotated[int, Meta(ge=1, le=10_000)] = 200
    """Number of rows that the cleanup deletes per transaction. Larger transactions delay your application's commits."""
    cleanup_share: Annotated[float, Meta(gt=0, le=1)] = 0.25
    """Throttles the cleanup: it spends at most this fraction of its time deleting, and sleeps for the rest."""

    dedup_window: Seconds = 600.0
    """Deduplication window. Redis ignores an event that is sent again within this time."""
    sequence_ttl: Seconds = 24 * 3600.0
    """How long Redis remembers each channel's last sequence number."""
    restore: Literal["auto", "manual"] = "auto"
    """How recorded events are restored after Redis data loss.

    With ``auto``, the poller resends the lost events, and later events in the same channels wait for them. With
    ``manual``, you get an alert and must run ``zzol-relay republish``.
    """
    restore_bytes: Bytes = 256 * 1024 * 1024
    """Approximate limit on how much data the poller resends per stream after each Redis data loss.

    Events that consumers still need take priority, followed by the newest events. You get an alert for any that don't
    fit.
    """

    redis_timeout: Seconds = 1.0
    """Timeout for a response from Redis."""
    reconnect_delay: Seconds = 0.1
    """Initial delay of the exponential backoff between attempts to reconnect to Redis. It doubles with each further
    attempt."""
    reconnect_delay_max: Seconds = 2.0
    """Maximum backoff between attempts to reconnect to Redis."""
    direct_queue: Count = 20_000
    """Queue size limit (backpressure): how many direct events can be waiting for Redis. When the queue is full,
    ``publish()`` rejects new events."""
    direct_queue_bytes: Bytes = 32 * 1024 * 1024
    """Maximum total size of the direct events waiting for Redis. ``publish()`` rejects events that would exceed it."""
    request_limit: Count = 1_000
    """Maximum number of requests in flight (awaiting a reply). Additional requests are rejected."""
    subscription_timeout: Seconds = 10.0
    """How long a subscription can go without a response from Redis before metrics and ``relay.subscriptions()`` report
    it as broken. Even an idle subscription normally gets a response every 2 seconds."""
    guard_lease: Seconds = 5.0
    """Lock timeout. If a process dies inside ``relay.guard()``, another process can run the side effect after this
    timeout."""
    guard_retention: Annotated[float, Meta(gt=0, extra={"unit": "s", "needs_unit_below": 60})] = 600.0
    """Idempotency window: how long ``relay.guard()`` remembers that a side effect has succeeded."""
    http_transports: bool = False
    """Allow clients to connect without a WebSocket, using the centrifuge-js fallback transports or a plain
    ``EventSource``. ``zzol-relay serve --dev`` enables this."""

    dashboard_password: Secret = ""
    """Password for read-write access to the dashboard. At least 8 characters."""
    dashboard_readonly_password: Secret = ""
    """Password for read-only access to the dashboard."""
    dashboard_token: Secret = ""
    """Token for scripts (``Authorization: Bearer ...``), which grants the same access as ``dashboard_password``. At
    least 20 characters."""

    api_key: Secret = ""
    """Key for the ``zzol-relay serve`` HTTP API, sent in the ``X-API-Key`` header. At least 20 characters."""
    second_api_key: Secret = ""
    """For key rotation: a second key that is accepted while you change ``api_key``."""
    token_key: Secret = ""
    """Key that ``zzol-relay serve`` uses to verify client tokens (JWT): either a secret of at least 32 bytes or a PEM
    public key."""
    second_token_key: Secret = ""
    """For key rotation: a second key that is accepted while you change ``token_key``."""
    token_jwks_url: str = ""
    """URL of a JSON Web Key Set whose public keys ``zzol-relay serve`` also uses to verify tokens."""
    token_audience: str = ""
    """The ``aud`` claim that ``zzol-relay serve`` requires in tokens. If unset, tokens must not have that claim."""
    token_issuer: str = ""
    """If set, ``zzol-relay serve`` accepts only tokens whose ``iss`` claim equals this value."""
    token_leeway: SecondsOrZero = 5.0
    """Allowed clock skew between the relay and the service that signs tokens."""
    token_subscriptions: bool = False
    """Make ``zzol-relay serve`` subscribe each client to the channels in its token's ``channels`` and ``subs``
    claims."""
    backend_secret: Secret = ""
    """Secret that ``zzol-relay serve`` sends in the ``X-Zzol-Secret`` header of every call to your backend. At least 20
    characters."""

    database_pool: Count = 4
    """Connection pool size for the relay's own database queries. This pool is separate from your engine's. The wake
    query, the dashboard and consumers use additional connections."""
    database_timeout: Seconds = 30.0
    """Timeout for the relay's own MySQL queries."""
    heartbeat_interval: Seconds = 5.0
    """How often each process writes its state to the ``zzol_relay_instance`` table. Processes check for operator pauses
    five times per interval."""
    liveness_grace: Seconds = 120.0
    """Liveness check timeout. A process is considered hung if a background loop is overdue by more than this.

    Keep it longer than ``database_timeout``, so that a slow database doesn't cause your processes to be restarted.
    """
    shutdown_timeout: Seconds = 8.0
    """Timeout for a graceful shutdown: how long ``stop()`` waits for work in progress."""

    consumer_name: str = ""
    """A fixed name for this process in its consumer groups. By default, the host name and a number."""
    consumer_lease: Seconds = 10.0
    """Failover timeout for consumers. If a consumer process dies, another takes over its shards after this timeout."""
    consumer_idle: Seconds = 30.0
    """Idle timeout for pending entries: how long an entry can stay read but unfinished before a consumer reclaims
    it."""
    consumer_concurrency: Count = 4
    """How many channels a consumer handles at the same time."""
    consumer_capacity: Count = 1000
    """Prefetch limit (backpressure): how many entries a consumer may hold in memory."""
    consumer_channel_capacity: Count = 64
    """How many of the entries in a consumer's memory may belong to one channel."""
    consumer_batch: Count = 50
    """Maximum batch size: how many of a channel's events share a transaction, if the consumer lets them. It also
    limits the number of events per webhook request."""
    consumer_gap_wait: Seconds = 10.0
    """Timeout for a sequence gap: how long an event waits for missing earlier ones, if the consumer has
    ``on_gap="wait"``."""
    webhook_secret: Secret = ""
    """Secret for signing webhook requests: at least 24 bytes, encoded as Base64, with an optional ``whsec_`` prefix."""
    second_webhook_secret: Secret = ""
    """For key rotation: a second secret that also signs webhook requests while you change ``webhook_secret``."""
    inbox_retention: TableRetention = UNSET_DEFAULTS["inbox_retention"]
    """Deduplication window for consumers: how long they remember which events they have handled. This setting is
    deployment-wide.

    Keep it longer than events stay in a stream, much longer than ``heartbeat_interval``, and longer than any outage. If
    the cleanup deletes a consumer's most recent events from the inbox, the consumer may mistake this for lost commits
    and handle the events again.
    """
    checkpoint_retention: TableRetention = UNSET_DEFAULTS["checkpoint_retention"]
    """How long consumers remember an inactive channel's last sequence number. This setting is deployment-wide."""

    def __post_init__(self) -> None:
        for name, kind in _type_hints(Settings).items():
            value = getattr(self, name)
            if isinstance(value, GatedUrl):
                # Unwrapping returns a plain string, so a modified copy of a relay's settings would lose the gate.
                continue
            if name in ("database_url", "redis_url", "cleanup_timezone", "token_audience", "token_issuer"):
                msgspec.structs.force_setattr(self, name, unwrapped(value) if isinstance(value, str) else value)
            elif (
                isinstance(value, str | timedelta)
                and name not in _string_settings()
                and value is not UNSET_DEFAULTS.get(name)
            ):
                msgspec.structs.force_setattr(self, name, read(name, value, kind))
            elif value == math.inf or (type(value) is int and value > 0 and name.endswith("retention")):
                # The constructor doesn't check a number's range, only that it is finite and needs no unit.
                read(name, value, kind)
            if kind == TableRetention and getattr(self, name) == math.inf:
                msgspec.structs.force_setattr(self, name, MAX_RETENTION_SECONDS)
        if self.dedup_window <= self.poller_delay + self.claim_lease:
            raise ConfigurationError(
                f"dedup_window ({self.dedup_window:g} s) must be longer than poller_delay + claim_lease"
                f" ({self.poller_delay + self.claim_lease:g} s), or events may be published twice after a crash"
            )
        if self.sequence_ttl < self.dedup_window:
            raise ConfigurationError("sequence_ttl must not be shorter than dedup_window")
        if self.retention < self.dedup_window:
            raise ConfigurationError("retention must not be shorter than dedup_window")
        if self.commit_wait >= self.poller_delay:
            raise ConfigurationError("commit_wait must be shorter than poller_delay")
        msgspec.structs.force_setattr(self, "cleanup_timezone", _time_zone(self.cleanup_timezone))

    def __reduce__(self) -> tuple[Any, ...]:
        # Omit sentinel defaults. Unpickling would create new objects, which would look like explicit values.
        values = msgspec.structs.asdict(self)
        defaults = {**UNSET_DEFAULTS, "wake_interval": DEFAULT_WAKE_INTERVAL}
        given = {name: value for name, value in values.items() if name not in defaults or value is not defaults[name]}
        return functools.partial(type(self), **given), ()

    def __repr__(self) -> str:
        return f"Settings({', '.join(f'{name}={value!r}' for name, value in self.__rich_repr__())})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        # Rich prefers this method to __repr__, and msgspec's version would reveal the secrets in its tracebacks.
        shown = {name: getattr(self, name) for name in self.__struct_fields__}
        shown["database_url"] = mask_value(self.database_url)
        shown["redis_url"] = mask_value(self.redis_url)
        shown["token_jwks_url"] = mask_value(self.token_jwks_url)
        shown |= {name: "***" for name in SECRETS if shown[name]}
        return list(shown.items())

    @classmethod
    def load(cls, environ: Mapping[str, str] | None = None, /, **arguments: Any) -> Settings:
        """Load settings from the environment (``os.environ`` by default), with ``arguments`` taking precedence.

        Raises ``ConfigurationError`` if a name is unknown, a value is invalid, or a file can't be read.
        """
        known = frozenset(cls.__struct_fields__)
        given: dict[str, tuple[str, Any]] = {}
        for name, variable, value in _relay_variables(os.environ if environ is None else environ):
            written = _value(name, variable, value)
            if name in given and given[name][1] != written and name not in arguments:
                raise ConfigurationError(f"{given[name][0]} is also set by {variable}; unset one of the variables")
            given[name] = (f"{name} ({variable})", written)
        for name, argument in arguments.items():
            _check_name(name, known, name)
            given[name] = (name, argument)
        kinds = _type_hints(cls)
        values = {name: read(*given[name], kinds[name]) for name in given if name in known}
        for name in values.keys() & STORED_NAMES:
            # Warn about stray characters but don't strip them: existing data may be stored under this exact name.
            if values[name] and values[name] != unwrapped(values[name]):
                _log.warning(
                    "a name in the settings has quotes, spaces or a line break around it; they are treated as part of"
                    " the name",
                    extra={"setting": name},
                )
        return cls(**values)


SECRETS = frozenset(name for name in Settings.__struct_fields__ if Settings.__annotations__[name] in (Secret, "Secret"))
"""The names of settings whose values are never shown."""


def value_sources(environ: Mapping[str, str], given: Iterable[str] = ()) -> dict[str, str]:
    """Map each setting to the source of its value.

    The source is ``default``, the name of an environment variable, or ``option`` for the settings in ``given``.
    """
    found = dict.fromkeys(Settings.__struct_fields__, "default")
    for name, variable, value in _relay_variables(environ):
        if name in found:
            found[name] = f"{variable}: {value}" if _is_file(name, variable) else variable
    return found | dict.fromkeys(given, "option")


def server_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the ``zzol-relay serve`` variables that aren't settings, keyed like ``port`` for ``ZZOL_PORT``."""
    found = {name: _value(name, *rest) for name, *rest in _relay_variables(environ) if name in _SERVER_VARIABLES}
    if "host" in found and not unwrapped(found["host"]):
        raise ConfigurationError("ZZOL_HOST is empty; unset it, or write '*' to listen on every address")
    return found


def empty_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Map the name of each setting that the environment sets to an empty value to its variable."""
    return {
        name: variable
        for name, variable, value in _relay_variables(environ)
        if not unwrapped(_value(name, variable, value))
    }


@functools.cache
def _type_hints(owner: type) -> dict[str, Any]:
    return get_type_hints(owner, include_extras=True)


@functools.cache
def _string_settings() -> frozenset[str]:
    return frozenset(name for name, kind in get_type_hints(Settings).items() if kind in (str, str | None))


def _time_zone(name: str) -> str:
    if name.upper() == "UTC":
        # The default must work on a system without a time zone database.
        return "UTC"
    try:
        return zoneinfo.ZoneInfo(name).key
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
        zones = {zone.lower(): zone for zone in zoneinfo.available_timezones()}
    if not zones:
        raise ConfigurationError(
            f"cleanup_timezone {name!r} is not an IANA time zone that this system knows, because it has no time zone"
            " database: run pip install tzdata, or use UTC"
        )
    if name.lower() not in zones:
        raise ConfigurationError(f"cleanup_timezone {name!r} is not an IANA time zone, such as UTC or Asia/Seoul")
    return zones[name.lower()]


def _relay_variables(environ: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield (setting, variable, value) for each ``ZZOL_`` variable. Raise ``ConfigurationError`` for unknown ones."""
    known = _SERVER_VARIABLES.union(Settings.__struct_fields__)
    for variable, value in environ.items():
        if variable.startswith(ENV_PREFIX) and not _KUBERNETES_VARIABLE.match(f"{variable}={value}"):
            name = variable[len(ENV_PREFIX) :].lower()
            if name not in known:
                name = name.removesuffix("_file")
            _check_name(name, known, variable)
            yield name, variable, value


def _is_file(name: str, variable: str) -> bool:
    return variable.upper().endswith("_FILE") and not name.endswith("_file")


def _value(name: str, variable: str, value: str) -> str:
    """Return a variable's value or, for a ``_FILE`` variable, the contents of the file that it names."""
    if not _is_file(name, variable):
        return value
    path = value if os.path.exists(value) else unwrapped(value)
    try:
        return Path(path).read_text("utf-8" if name in STORED_NAMES else "utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", "it is not UTF-8; save it as UTF-8")
        raise ConfigurationError(f"{variable}: cannot read {mask_value(path)}: {reason}") from None


def _check_name(name: str, known: frozenset[str], shown: str) -> None:
    if name not in known:
        raise ConfigurationError(f"{shown!r} is not a setting{suggestion(name, known)}")
