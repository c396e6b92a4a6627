"""``Settings`` and ``Stream``.

Arguments override environment variables (``ZZOL_POLL_INTERVAL``), which override the defaults. A variable that ends
with ``_FILE`` names a file that holds the value (``ZZOL_DATABASE_URL_FILE``).
"""

from __future__ import annotations

import functools
import os
import re
import reprlib
import zoneinfo
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

import msgspec
from msgspec import Meta

from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.config.parsing.values import read, suggestion, text_of
from zzol_relay.base.early.lazy_adapters import add_members, load
from zzol_relay.base.early.old_settings import OLD_METRICS, OLD_ROOMS, OLD_SETTINGS
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.masking import mask_value

_log = get_logger("zzol_relay.settings")

ENV_PREFIX = "ZZOL_"

DEFAULT_WAKE_INTERVAL = 0.025
"""A sentinel, compared by identity: an explicit ``wake_interval`` is another object, even with the same value."""

LEFT_OUT: Mapping[str, Any] = {
    "retention": float(24 * 3600),
    "audit_retention": float(90 * 24 * 3600),
    "inbox_retention": float(7 * 24 * 3600),
    "checkpoint_retention": float(90 * 24 * 3600),
    "on_dead_letter": "SKIP".lower(),
}
"""Such sentinels for the settings that the deployment stores.

Each is computed, so that no literal is the same object.
"""
DEFAULT_STREAM_RETENTION = float(10 * 60)
"""The sentinel for the ``retention`` of a stream."""

_SERVER_VARIABLES = frozenset({"host", "port", "probe_port", "origins", "presence"})
"""Variables with these names are for ``zzol-relay serve``. Other processes may share its environment."""

_KUBERNETES_VARIABLE = re.compile(
    r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)=|\w+_PORT=(tcp|udp|sctp)://"
)
"""Kubernetes sets these variables in every pod for each service. A service may be called ``zzol-...``."""

_NAME = "letters, digits, dots, _ and -"

Seconds = Annotated[float, Meta(gt=0, extra={"unit": "s"})]
SecondsOrZero = Annotated[float, Meta(ge=0, extra={"unit": "s"})]
TableRetention = Annotated[float, Meta(gt=0, extra={"unit": "s", "needs_unit_below": 86400})]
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
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$", extra={"example": f"up to 64 {_NAME}, like room"})
]
TimeOfDay = Annotated[
    str, Meta(pattern=r"^([01][0-9]|2[0-3]):[0-5][0-9]$", extra={"example": "00:00 to 23:59", "time_of_day": True})
]


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """A named log of events. The stream ``room`` holds those of all channels ``room:...``.

    ::

        Stream(name="room", shards=4, retention="1h")

    Pass all arguments by name.

    The database remembers ``durable``, ``keep`` and ``retention``, and a process that leaves them out does not change
    them. To go back to the defaults, say ``durable=False``, ``keep=0`` and ``retention=600``. ``groups`` holds while a
    running process says so, for about ten minutes after that, and while the stream has a consumer group.

    Args:
        name: The part of a channel before the colon: up to 64 ASCII letters, digits, ``.``, ``_`` and ``-``. It begins
            with a letter or a digit.
        shards: How many Redis keys (partitions) share the load, up to 1024. Each channel with a key is in one of them.
            To change the number later, run ``zzol-relay reshard``.
        retention (float | str | timedelta): Events are deleted from Redis after about this many seconds, by default
            600. 0 keeps them.
        groups: Set this if consumers read the stream. Events then stay until all consumers have handled them.
        durable: WebSocket clients get their positions (offsets) from the outbox, so they can resume after Redis has
            lost data.
        keep (float | str | timedelta | None): Retention in the database. The outbox keeps the events for this many
            seconds, if that is longer than the setting ``retention``. At most 100 years.

    Raises:
        ConfigurationError: A value is invalid.
    """

    name: StreamName
    shards: Annotated[int, Meta(ge=1, le=1024)] = 1
    retention: Annotated[float, Meta(ge=0, extra={"unit": "s", "needs_unit_below": 60})] = DEFAULT_STREAM_RETENTION
    groups: bool = False
    durable: bool | None = None
    keep: Annotated[float, Meta(ge=0, le=36500 * 86400, extra={"unit": "s", "needs_unit_below": 86400})] | None = None

    if TYPE_CHECKING:
        # The constructor takes a duration in any spelling. The attributes are always seconds.
        def __init__(
            self,
            *,
            name: str,
            shards: int = ...,
            retention: float | str | timedelta = ...,
            groups: bool = ...,
            durable: bool | None = ...,
            keep: float | str | timedelta | None = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        for name, kind in _kinds(type(self)).items():
            given = getattr(self, name)
            # A copy of a stream with "30s" comes here with 30.0, so a float does not show that a unit was missing.
            value = read(f"stream {self.name!r}: {name}", given, kind, warn=type(given) is not float)
            if value != given:
                msgspec.structs.force_setattr(self, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickled default would come back as another object, and so count as set.
        given = msgspec.structs.asdict(self)
        if self.retention is DEFAULT_STREAM_RETENTION:
            del given["retention"]
        return functools.partial(type(self), **given), ()

    @property
    def trim_ms(self) -> int:
        """Adding an entry deletes those that are older than this, in milliseconds. 0: it deletes none.

        Consumers trim the streams of consumer groups instead.
        """
        return 0 if self.groups else round(self.retention * 1000)


def by_name(streams: Iterable[Stream]) -> dict[str, Stream]:
    """The streams by name. Raises ``ConfigurationError`` if two have the same name, or if one is not a ``Stream``."""
    named: dict[str, Stream] = {}
    given = tuple(streams) if isinstance(streams, Iterable) else (streams,)
    for stream in given:
        if not isinstance(stream, Stream) or isinstance(streams, Stream):
            raise ConfigurationError(
                f"streams must be a list such as [Stream(name='room')], not {reprlib.repr(streams)}"
            )
        if stream.name in named:
            raise ConfigurationError(f"stream {stream.name!r} is declared twice")
        named[stream.name] = stream
    return named


class _WithOldNames(msgspec.StructMeta):  # compat: a Struct cannot have a constructor of its own
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **_with_current_names(kwargs))


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, metaclass=_WithOldNames):
    """The settings of a relay. All times are in seconds, or have a unit: ``"500ms"``, ``"10m"``."""

    database_url: str = ""
    """URL of the database that holds the outbox, for the command line. ``Relay`` takes an engine or a URL as its first
    argument."""
    redis_url: str = "redis://127.0.0.1:6379/0"
    """URL of Redis: ``redis://``, ``valkey://``, ``unix://``, ``sentinel://host:port,host:port/service/db`` or
    ``cluster://host:port,host:port``. Each but ``unix`` takes an ``s`` for TLS, as in ``rediss://``."""

    table_prefix: TablePrefix = "zzol_"
    """The names of the relay's tables begin with this."""
    schema: SchemaName | None = None
    """The MySQL database that holds the tables. By default, the one that the connection uses."""
    key_prefix: KeyPrefix = "zzol"
    """All Redis keys begin with this."""
    source: str = "zzol-relay"
    """The CloudEvents attribute ``source`` of all events."""

    mode: Literal["hybrid", "polling"] = "hybrid"
    """``hybrid`` publishes events right after the commit, for low latency, and polls for those that are left.
    ``polling`` only polls."""
    on_dead_letter: Literal["skip", "block"] = LEFT_OUT["on_dead_letter"]
    """Whether a channel goes on after a dead letter (``skip``), or waits until an operator has replayed or discarded it
    (``block``). It belongs to the deployment."""
    max_payload_bytes: Annotated[int, Meta(gt=0, lt=1 << 24, extra={"unit": "bytes"})] = 256 * 1024
    """Maximum payload size of one event, as JSON. The database column takes less than 16 MiB."""
    tracing: bool = False
    """Add the current OpenTelemetry span to events, as ``traceparent``. Needs the extra ``otel``."""

    commit_wait: SecondsOrZero = 0.25
    """Timeout for publishing after a commit. ``commit()`` waits at most this long until its events are published. They
    are published in any case."""
    poller_delay: Seconds = 2.0
    """Grace period in which the process that recorded an event publishes it. Then the poller does, so this adds to the
    latency after a crash."""
    poll_interval: Seconds = 0.5
    """Time between two polls of the outbox when there is nothing to publish. A shorter one lowers the latency of polled
    events, and costs more queries."""
    wake: Literal["probe", "binlog", "off"] = "probe"
    """How the poller notices events of ``CALL zzol_record`` and scheduled events with low latency.

    ``probe`` runs the wake query, a frequent check for due events. ``binlog`` also reads the binary log. With ``off``,
    in the mode ``polling`` and on SQLite, the events wait for the next poll.
    """
    wake_interval: Seconds = DEFAULT_WAKE_INTERVAL
    """A fixed interval between two wake queries, which trades latency for database load. By default it is 25 ms, and
    shorter while events of ``zzol_record`` flow.

    Keep it below ``poll_interval``.
    """
    batch_rows: Annotated[int, Meta(ge=1, le=5000)] = 500
    """Maximum batch size. The poller claims at most this many events at a time."""
    batch_bytes: Bytes = 4 * 1024 * 1024
    """Maximum batch size in bytes. The poller claims at most this much data at a time. A single larger event is claimed
    alone."""
    claim_lease: Seconds = 30.0
    """Visibility timeout of claimed events. A poller must finish the events that it has claimed within this time.

    If a poller hangs for longer, another process takes over. If its process dies, the next poller takes its events at
    once.
    """
    poller_lease: Seconds = 3.0
    """Failover timeout of the poller's leader election. One process at a time runs the poller. If it dies, another one
    takes over after this time."""
    recovery_interval: Seconds = 10.0
    """How often to scan for expired claims, and requeue their events."""

    max_attempts: Count = 10
    """Retry limit. After this many failed attempts to publish or to consume it, an event becomes a dead letter. Outages
    do not count."""
    retry_delay: Seconds = 0.5
    """Initial delay of the exponential backoff between retries. It doubles with each further failure, up to
    ``retry_delay_max``. Random jitter removes up to half of each delay."""
    retry_delay_max: Seconds = 60.0
    """Maximum backoff between two attempts, before jitter."""
    predecessor_wait: Seconds = 0.2
    """Delay before an event is checked again, if an earlier event of the same channel is not published yet. New events
    wait less."""

    retention: TableRetention = LEFT_OUT["retention"]
    """The outbox keeps published and discarded events for this long. Then the next daily cleanup deletes them,
    unless a consumer group still needs them. It belongs to the deployment."""
    audit_retention: TableRetention = LEFT_OUT["audit_retention"]
    """Entries of the audit log (what operators did) are deleted after this time. It belongs to the deployment."""
    cleanup_at: TimeOfDay = "04:00"
    """When the daily cleanup runs."""
    cleanup_timezone: str = "UTC"
    """The time zone of ``cleanup_at``, for example ``Asia/Seoul``."""
    cleanup_batch: Annotated[int, Meta(ge=1, le=10_000)] = 200
    """The cleanup deletes this many rows per transaction. Larger transactions delay your commits."""
    cleanup_share: Annotated[float, Meta(gt=0, le=1)] = 0.25
    """Throttles the cleanup: it spends at most this fraction of its time deleting, and sleeps for the rest."""

    dedup_window: Seconds = 600.0
    """Deduplication window. Redis ignores an event that is sent again within this time."""
    sequence_ttl: Seconds = 24 * 3600.0
    """Redis remembers the last sequence of each channel for this long."""
    restore: Literal["auto", "manual"] = "auto"
    """What happens to recorded events that Redis has lost.

    With ``auto``, the poller sends the lost events again, and later events of their channels wait for them. With
    ``manual``, you are alerted, and run ``zzol-relay republish``.
    """
    restore_bytes: Bytes = 256 * 1024 * 1024
    """After one loss, the poller sends at most about this much of a stream again.

    The poller first sends what consumers still need, and then the newest events. You are alerted for the rest.
    """

    redis_timeout: Seconds = 1.0
    """Timeout for a response from Redis."""
    reconnect_delay: Seconds = 0.1
    """Initial delay of the exponential backoff between attempts to reconnect to Redis. It doubles with each further
    attempt."""
    reconnect_delay_max: Seconds = 2.0
    """Maximum backoff between two attempts to reconnect to Redis."""
    direct_queue: Count = 20_000
    """Queue size limit (backpressure). At most this many events of ``publish()`` may wait for Redis. Further ones are
    refused."""
    direct_queue_bytes: Bytes = 32 * 1024 * 1024
    """At most this much data of ``publish()`` may wait for Redis. Events that exceed it are refused."""
    request_limit: Count = 1_000
    """Maximum number of requests in flight, which wait for their replies. Further ones are refused."""
    subscription_timeout: Seconds = 10.0
    """If Redis has not answered a subscription for this long, the subscription counts as broken in metrics and
    ``relay.subscriptions()``. Redis answers an idle subscription every 2 s."""
    guard_lease: Seconds = 5.0
    """Lock timeout. If a process dies in ``relay.guard()``, another one may run the effect after this time."""
    guard_retention: Annotated[float, Meta(gt=0, extra={"unit": "s", "needs_unit_below": 60})] = 600.0
    """Idempotency window. ``relay.guard()`` remembers for this long that an effect has succeeded."""
    http_transports: bool = False
    """Clients may also connect without a WebSocket: with the fallbacks of centrifuge-js, or with a plain
    ``EventSource``. ``zzol-relay serve --dev`` turns it on."""

    dashboard_password: Secret = ""
    """Password of the dashboard, with the right to change things. At least 8 characters."""
    dashboard_readonly_password: Secret = ""
    """Password of the dashboard, without the right to change anything."""
    dashboard_token: Secret = ""
    """Token for scripts (``Authorization: Bearer ...``), with the rights of ``dashboard_password``. At least 20
    characters."""

    api_key: Secret = ""
    """Key of the HTTP API of ``zzol-relay serve`` (``X-API-Key``). At least 20 characters."""
    second_api_key: Secret = ""
    """For key rotation: a second key that is accepted while you change ``api_key``."""
    token_key: Secret = ""
    """``zzol-relay serve`` checks the clients' tokens (JWT) with this key: a secret of at least 32 bytes, or a public
    key (PEM)."""
    second_token_key: Secret = ""
    """For key rotation: a second key that is accepted while you change ``token_key``."""
    token_jwks_url: str = ""
    """``zzol-relay serve`` also checks tokens with the public keys at this URL (a JSON Web Key Set)."""
    token_audience: str = ""
    """If you set it, ``zzol-relay serve`` accepts only tokens that have it in ``aud``."""
    token_issuer: str = ""
    """If you set it, ``zzol-relay serve`` accepts only tokens that have it as ``iss``."""
    token_leeway: SecondsOrZero = 5.0
    """Allowed clock skew. The clock of the service that signs tokens may differ by this much."""
    token_subscriptions: bool = False
    """``zzol-relay serve`` subscribes a client to the channels of its token's claims ``channels`` and ``subs``."""
    backend_secret: Secret = ""
    """``zzol-relay serve`` sends it with each call to your backend (``X-Zzol-Secret``). At least 20 characters."""

    database_pool: Count = 4
    """Connection pool size: how many database connections the relay may use. They are separate from your engine's. The
    wake query, a dashboard and consumers have their own."""
    database_timeout: Seconds = 30.0
    """Timeout for MySQL's response to a query of the relay."""
    heartbeat_interval: Seconds = 5.0
    """How often each process reports its state to the table ``zzol_relay_instance``. It checks for operators' pauses
    five times as often."""
    liveness_grace: Seconds = 120.0
    """Timeout of the liveness check. A process counts as hung if a background loop is late by more than this time.

    Keep it longer than ``database_timeout``, so that a slow database does not restart your processes.
    """
    shutdown_timeout: Seconds = 8.0
    """Timeout of a graceful shutdown. ``stop()`` waits at most this long for work in progress."""

    consumer_name: str = ""
    """A fixed name for this process in its consumer groups. By default, the host name and a number."""
    consumer_lease: Seconds = 10.0
    """Failover timeout of consumers. If a consumer process dies, another one takes over its shards after this time."""
    consumer_idle: Seconds = 30.0
    """Idle timeout of pending entries. Entries that were read but not finished are taken over after this time."""
    consumer_concurrency: Count = 4
    """How many channels a consumer handles at the same time."""
    consumer_capacity: Count = 1000
    """Prefetch limit (backpressure): how many entries a consumer may hold in memory."""
    consumer_channel_capacity: Count = 64
    """How many of the entries in a consumer's memory may belong to one channel."""
    consumer_batch: Count = 50
    """Maximum batch size: how many entries of one channel a consumer handles in one transaction. A webhook sends at
    most so many events in one request."""
    consumer_gap_wait: Seconds = 10.0
    """Timeout for a sequence gap: how long an event waits for missing earlier ones, if the consumer has
    ``on_gap="wait"``."""
    webhook_secret: Secret = ""
    """Signs the requests of webhooks: at least 24 bytes in Base64, with or without ``whsec_`` before them."""
    second_webhook_secret: Secret = ""
    """For key rotation: a second secret that also signs webhook requests while you change ``webhook_secret``."""
    inbox_retention: TableRetention = LEFT_OUT["inbox_retention"]
    """Deduplication window of consumers. Consumers remember for this long which events they have handled. It belongs to
    the deployment.

    Keep it longer than events stay in a stream, much longer than ``heartbeat_interval``, and longer than any outage. If
    the cleanup deletes a consumer's last events from the inbox, the consumer can conclude that the database has lost
    them, and handle them again.
    """
    checkpoint_retention: TableRetention = LEFT_OUT["checkpoint_retention"]
    """Consumers remember the last sequence of an inactive channel for this long. It belongs to the deployment."""

    def __post_init__(self) -> None:
        for name, kind in _kinds(Settings).items():
            value = getattr(self, name)
            if name in ("database_url", "redis_url", "cleanup_timezone", "token_audience", "token_issuer"):
                msgspec.structs.force_setattr(self, name, unwrapped(value) if isinstance(value, str) else value)
            elif isinstance(value, str | timedelta) and name not in _texts() and value is not LEFT_OUT.get(name):
                msgspec.structs.force_setattr(self, name, read(name, value, kind))
            elif isinstance(value, int) and name.endswith("retention"):
                # Only for the warning of a missing unit: the constructor takes numbers as they are.
                with suppress(ConfigurationError):
                    read(name, value, kind)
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
        # A pickled default would come back as another object, and so count as set.
        values = msgspec.structs.asdict(self)
        defaults = {**LEFT_OUT, "wake_interval": DEFAULT_WAKE_INTERVAL}
        given = {name: value for name, value in values.items() if name not in defaults or value is not defaults[name]}
        return functools.partial(type(self), **given), ()

    def __repr__(self) -> str:
        shown = {name: getattr(self, name) for name in self.__struct_fields__}
        shown["database_url"] = mask_value(self.database_url)
        shown["redis_url"] = mask_value(self.redis_url)
        shown["token_jwks_url"] = mask_value(self.token_jwks_url)
        shown |= {name: "***" for name in SECRETS if shown[name]}
        return f"Settings({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    @classmethod
    def load(cls, environ: Mapping[str, str] | None = None, /, **arguments: Any) -> Settings:
        """Make settings from the environment (by default ``os.environ``) and ``arguments``.

        Raises ``ConfigurationError`` if a name is unknown, a value is invalid, or a file cannot be read.
        """
        known = frozenset(cls.__struct_fields__)
        given: dict[str, tuple[str, Any]] = {}
        for name, variable, value in _named(os.environ if environ is None else environ):
            if name in given:
                _log.warning("two variables name one setting", extra={"used": variable, "ignored": given[name][0]})
            given[name] = (f"{name} ({variable})", _value(name, variable, value))
        for name, argument in _with_current_names(arguments).items():
            _check_name(name, known, name)
            given[name] = (name, argument)
        kinds = _kinds(cls)
        values = {name: read(*given[name], kinds[name]) for name in given if name in known}
        for name in values.keys() & {"table_prefix", "schema", "key_prefix", "source", "consumer_name"}:
            # Stored data may have the name as it is.
            if values[name] and values[name] != unwrapped(values[name]):
                _log.warning("quotes, spaces or a line end are used as a part of a name", extra={"setting": name})
        return cls(**values)


SECRETS = frozenset(name for name in Settings.__struct_fields__ if Settings.__annotations__[name] in (Secret, "Secret"))
"""The names of settings whose values are never shown."""


add_members(Settings, "settings.OldSettings", **OLD_SETTINGS)  # compat


def origins(environ: Mapping[str, str], given: Iterable[str] = ()) -> dict[str, str]:
    """Where each setting has its value from: ``default``, the name of the environment variable, or ``option`` for the
    names in ``given``."""
    found = dict.fromkeys(Settings.__struct_fields__, "default")
    for name, variable, value in _named(environ):
        if name in found:
            found[name] = f"{variable}: {value}" if _is_file(name, variable) else variable
    return found | dict.fromkeys(given, "option")


def server_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """The values of the variables for ``zzol-relay serve`` that are not settings, such as ``port`` of ``ZZOL_PORT``."""
    return {name: _value(name, *rest) for name, *rest in _named(environ) if name in _SERVER_VARIABLES}


def _with_current_names(arguments: dict[str, Any]) -> dict[str, Any]:
    return load("settings.arguments")(arguments) if OLD_SETTINGS.keys() & arguments else arguments  # compat


@functools.cache
def _kinds(owner: type) -> dict[str, Any]:
    return get_type_hints(owner, include_extras=True)


@functools.cache
def _texts() -> frozenset[str]:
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


def _named(environ: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """The setting, variable and value of each variable of ours. Raises if a variable names no setting."""
    known = _SERVER_VARIABLES.union(Settings.__struct_fields__)
    for variable, value in environ.items():
        if variable.startswith(ENV_PREFIX) and not _KUBERNETES_VARIABLE.match(f"{variable}={value}"):
            name = variable[len(ENV_PREFIX) :].lower()
            if name not in known:
                name = name.removesuffix("_file")
            if name in OLD_SETTINGS:  # compat
                if current_name := load("settings.variable")(name, variable, environ):
                    yield current_name, variable, value
            elif variable not in (OLD_METRICS, OLD_ROOMS):
                _check_name(name, known, variable)
                yield name, variable, value


def _is_file(name: str, variable: str) -> bool:
    return variable.upper().endswith("_FILE") and not name.endswith("_file")


def _value(name: str, variable: str, value: str) -> str:
    """The value of a variable, or the text of the file that it names."""
    if not _is_file(name, variable):
        return value
    path = value if os.path.exists(value) else unwrapped(value)
    try:
        return text_of(Path(path).read_bytes()).strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", "it is not UTF-8")
        raise ConfigurationError(f"{variable}: cannot read {mask_value(path)}: {reason}") from None


def _check_name(name: str, known: frozenset[str], shown: str) -> None:
    if name not in known:
        raise ConfigurationError(f"{shown!r} is not a setting{suggestion(name, known)}")
