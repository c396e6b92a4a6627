"""Parse the ``ZZOL_RELAY`` setting, which is a dict, or a list with one dict per database that has an outbox."""

from __future__ import annotations

import dataclasses
import functools
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from django.conf import settings as django_settings
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from django.utils.module_loading import import_string

from zzol_relay.base.config.parsing.values import read, suggestion
from zzol_relay.base.config.settings import Settings, Stream, by_name
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.telemetry import Observer
from zzol_relay.django.live_server import live_server_id
from zzol_relay.django.private import in_tests
from zzol_relay.django.queues import STREAM_DEFAULTS, queues
from zzol_relay.outbox.recurring.schedule import Schedule, read_schedules

SETTING = "ZZOL_RELAY"
LAYER_BACKEND = "zzol_relay.django.channels.ChannelLayer"
_OWN_KEYS = ("database", "streams", "worker", "autostart", "observers", "recurring")
_LAYER_ORDERS = ("global", "group")
_real_names: dict[str, object] = {}


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    """The configuration for one outbox. ``database`` is an alias in ``DATABASES``."""

    database: str
    streams: Mapping[str, Stream]
    settings: Settings
    worker: bool
    autostart: bool
    observers: tuple[Observer, ...]
    recurring: tuple[Schedule, ...] = ()
    has_test_prefix: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class LayerConfig:
    """The ``CONFIG`` of a channel layer."""

    stream: str
    order: str

    @property
    def alias(self) -> str:
        """The alias of the database that the stream is configured for."""
        return alias_of(None, self.stream)


def store_database_names() -> None:
    """Remember the real database names before Django replaces them with test database names."""
    _real_names.update({alias: each["NAME"] for alias, each in connections.settings.items()})


def configs() -> Mapping[str, Config]:
    """Return each outbox's configuration by alias. Raises ``ConfigurationError`` for a missing or invalid setting."""
    # Include the database names in the cache key. Parallel test processes inherit the cache, and differ only in those
    # names.
    found = _configs(in_tests(), *[each["NAME"] for each in connections.settings.values()])
    server_id = live_server_id()
    if server_id is None:
        return found
    return {alias: _for_live_server(config, server_id) for alias, config in found.items()}


def forget_configs() -> None:
    """Clear the cache, so that the setting is reloaded on next use."""
    _configs.cache_clear()


def alias_of(using: str | None, stream: str | None = None) -> str:
    """Return the alias of the database whose outbox should be used.

    If ``using`` is given, it must have an outbox. The default is the first database configured with ``stream``, falling
    back to the first one in ``ZZOL_RELAY``.
    """
    known = configs()
    if using is None:
        return next((alias for alias in known if stream in known[alias].streams), next(iter(known)))
    if using not in known:
        raise ConfigurationError(
            f"the database {using!r} has no outbox; {SETTING} has one in {', '.join(map(repr, known))}"
        )
    return using


def layer_streams() -> list[str]:
    """Return the streams that our ``CHANNEL_LAYERS`` entries use. Raises ``ConfigurationError`` if one is invalid."""
    layers = getattr(django_settings, "CHANNEL_LAYERS", None) or {}
    ours = [each for each in layers.values() if isinstance(each, Mapping) and each.get("BACKEND") == LAYER_BACKEND]
    streams = [layer_config(each.get("CONFIG", {})).stream for each in ours]
    for stream in streams:
        if not any(stream in config.streams for config in configs().values()):
            raise ConfigurationError(f'CHANNEL_LAYERS: add the stream {stream!r} to "streams" in {SETTING}')
    return streams


def layer_config(options: Mapping[str, object]) -> LayerConfig:
    """Parse and validate a channel layer's ``CONFIG``."""
    stream = options.get("stream")
    if not stream or not isinstance(stream, str) or options.keys() - {"stream", "order"}:
        raise ConfigurationError(
            'CHANNEL_LAYERS: this backend takes only the name of a stream, as in "CONFIG": {"stream": "sockets"},'
            f' and optionally "order". The address of Redis is "redis_url" in {SETTING}'
        )
    order = options.get("order", "global")
    if order not in _LAYER_ORDERS:
        raise ConfigurationError(f'CHANNEL_LAYERS: "order" must be "global" or "group", not {order!r}')
    return LayerConfig(stream, str(order))


@functools.cache
def _configs(testing: bool, *database_names: object) -> dict[str, Config]:
    of_queues = [queue.stream for queue in queues()]
    configured: Any = getattr(django_settings, SETTING, {} if of_queues else None)
    parts: Sequence[Any] = configured if isinstance(configured, list | tuple) else [configured]
    if not parts or not all(isinstance(part, Mapping) for part in parts):
        raise ConfigurationError(f'add a dict to your settings, such as {SETTING} = {{"streams": ["room"]}}')
    found: dict[str, Config] = {}
    for part in parts:
        try:
            config = _config({str(key).lower(): value for key, value in part.items()}, testing, of_queues)
            _refuse_sharing(config, found.values())
        except ConfigurationError as error:
            raise ConfigurationError(f"{SETTING}: {error}") from None
        found[config.database] = config
    for name in of_queues:
        _add_queue(found, name)
    return {alias: _for_tests(config) if testing or _has_test_database() else config for alias, config in found.items()}


def _add_queue(found: dict[str, Config], stream: str) -> None:
    """Add a queue's stream to the outbox of ``default``, or else to the first one, unless ``streams`` lists it."""
    if any(stream in config.streams for config in found.values()):
        return
    config = found.get(DEFAULT_DB_ALIAS) or next(iter(found.values()))
    try:
        streams = {**config.streams, stream: _stream(stream, {}, [stream])}
    except ConfigurationError as error:
        raise ConfigurationError(f"TASKS: a queue's name becomes part of a stream's name: {error}") from None
    found[config.database] = dataclasses.replace(config, streams=streams)


def _config(values: dict[str, Any], testing: bool, of_queues: Sequence[str]) -> Config:
    known = (*_OWN_KEYS, *Settings.__struct_fields__)
    for key in values:
        if key == "database_url":
            raise ConfigurationError('the database comes from DATABASES; name its alias, as in "database": "default"')
        if key not in known:
            raise ConfigurationError(f"{key!r} is unknown{suggestion(key, known)}")
    alias = values.pop("database", DEFAULT_DB_ALIAS)
    if not isinstance(alias, str) or alias not in connections.settings:
        raise ConfigurationError(f"database must be one of the aliases in DATABASES: {', '.join(connections.settings)}")
    streams = by_name(_streams(values.pop("streams", ()), of_queues))
    return Config(
        database=alias,
        streams=streams,
        worker=read("worker", values.pop("worker", True), bool),
        autostart=read("autostart", values.pop("autostart", not testing), bool),
        observers=tuple(map(_observer, _listed("observers", values.pop("observers", ())))),
        recurring=read_schedules("recurring", values.pop("recurring", ()), streams, django_settings.TIME_ZONE or "UTC"),
        settings=Settings.load(**values, database_url=""),
    )


def _listed(key: str, configured: Any) -> list[Any]:
    if isinstance(configured, str) or not isinstance(configured, Iterable):
        raise ConfigurationError(f"{key} must be a list; put [ and ] around its value")
    return list(configured)


def _streams(configured: Any, of_queues: Sequence[str]) -> list[Stream]:
    if isinstance(configured, Mapping):
        return [_stream(name, options, of_queues) for name, options in configured.items()]
    return [_stream(each, {}, of_queues) for each in _listed("streams", configured)]


def _stream(name: Any, options: Any, of_queues: Sequence[str]) -> Stream:
    if isinstance(name, Stream):
        if name.name not in of_queues:
            return name
        # A Stream doesn't show whether its single shard was chosen.
        shards = name.shards if name.shards > 1 else STREAM_DEFAULTS["shards"]
        return msgspec.structs.replace(name, shards=shards, groups=True)
    if not isinstance(name, str) or not isinstance(options, Mapping):
        raise ConfigurationError('write the streams as ["room"], or as {"room": {"shards": 4}}')
    values = {str(key).lower(): value for key, value in options.items()}
    known = [field for field in Stream.__struct_fields__ if field != "name"]
    for key in values.keys() - known:
        hint = suggestion(key, known) or f"; there are {', '.join(known)}"
        raise ConfigurationError(f"stream {name!r}: {key!r} is unknown{hint}")
    defaults = STREAM_DEFAULTS if name in of_queues else {}
    return Stream(name=name, **defaults | values)


def _observer(configured: Any) -> Observer:
    try:
        observer: Observer = import_string(configured) if isinstance(configured, str) else configured
    except ImportError as error:
        raise ConfigurationError(f"observers: cannot import {configured!r}: {error}") from None
    if not callable(observer):
        raise ConfigurationError(f"observers: {configured!r} is not a function")
    return observer


def _refuse_sharing(config: Config, others: Iterable[Config]) -> None:
    for other in others:
        if other.database == config.database:
            raise ConfigurationError(f'two outboxes are in {config.database!r}; give each its own "database"')
        if (other.settings.redis_url, other.settings.key_prefix) == (
            config.settings.redis_url,
            config.settings.key_prefix,
        ):
            raise ConfigurationError(
                f"the outboxes in {other.database!r} and {config.database!r} would share their keys in Redis;"
                ' give one of them another "key_prefix"'
            )


def is_real_beside_test_database(alias: str) -> bool:
    """Return whether this alias is still a real database in a test server, which switches only ``default``."""
    if in_tests() or not _has_test_database():
        return False
    values = connections.settings[alias]
    return not _uses_test_database(alias) and values["NAME"] != values["TEST"]["NAME"]


def _has_test_database() -> bool:
    return any(map(_uses_test_database, connections.settings))


def _uses_test_database(alias: str) -> bool:
    """Return whether Django has switched this alias to a test database.

    ``in_tests()`` misses ``manage.py testserver``, which uses a test database without setting up the test environment.
    """
    values = connections.settings[alias]
    real = _real_names.get(alias, values["NAME"])
    return values["NAME"] != real and values["NAME"] in (values["TEST"]["NAME"], f"{TEST_DATABASE_PREFIX}{real}")


def _for_tests(config: Config) -> Config:
    """Isolate the configuration, so that tests can't touch the real streams, or real tables in another schema."""
    settings = msgspec.structs.replace(config.settings, schema=None, key_prefix=f"test-{uuid.uuid4().hex[:12]}")
    return dataclasses.replace(config, settings=settings, has_test_prefix=True)


def _for_live_server(config: Config, server_id: str) -> Config:
    """Give a live test server and its tests the same Redis key prefix."""
    is_isolated = in_tests() or _uses_test_database(config.database)
    if not is_isolated or not config.autostart:
        return config
    # Include the alias, because two outboxes must not share a key prefix.
    name = uuid.uuid5(uuid.NAMESPACE_OID, f"{server_id} {config.database}")
    settings = msgspec.structs.replace(config.settings, key_prefix=f"test-{name.hex[:12]}")
    return dataclasses.replace(config, settings=settings)
