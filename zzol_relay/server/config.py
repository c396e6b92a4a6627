"""Load and validate the configuration specific to ``serve``: its address, streams, limits and keys."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any, get_type_hints

import msgspec
from msgspec import Meta

from zzol_relay.base.config.parsing.key_forms import checked_key, unwrapped
from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.config.parsing.values import read, read_limit
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.config.settings_file import check_names
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.consumers.webhooks.requests import Webhook
from zzol_relay.hub import Backend, Limits, Tokens
from zzol_relay.hub.backend.calls import check_backend
from zzol_relay.hub.rules import HistorySize, Joins, Publishers, Rulebook, Rules, Subscribers, not_kept
from zzol_relay.hub.wire.origins import checked_origins
from zzol_relay.outbox.recurring.schedule import Schedule, read_schedules
from zzol_relay.server.webhooks import ServedWebhook, load_webhook

Port = Annotated[int, Meta(ge=0, le=65535)]

_MIN_API_KEY_CHARS = 20
_GENERATE_KEY_HINT = "'openssl rand -hex 32' makes one"


class ServedStream(Stream, frozen=True, kw_only=True):
    """A stream together with its client access rules. This class must include every field of ``Rules``."""

    subscribe: Subscribers = "token"
    publish: Publishers = "nobody"
    ephemeral: bool = False
    presence: bool | None = None
    joins: Joins | None = None
    record_joins: str | None = None
    history: HistorySize | None = None
    without_subscription: tuple[str, ...] = ()
    show_sender: bool = False
    binary: bool | None = None
    personal: bool = False
    private_prefix: str = ""
    per_user: str | None = None

    @property
    def rules(self) -> Rules:
        try:
            return Rules(**{field.name: getattr(self, field.name) for field in dataclasses.fields(Rules)})
        except ConfigurationError as error:
            raise ConfigurationError(f"[streams.{self.name}]: {error}") from None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits(Limits):
    """The hub's limits plus the HTTP API's. The ``Limits`` base class validates both."""

    api_body: int = 1024 * 1024
    api_calls: int = 256
    api_channels: int = 1000
    http_timeout: float = 10.0


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration file's server-specific keys, which are documented in docs/running/serve.md.

    When you add a field, also add it to ``settings_file.SERVER_KEYS``.
    """

    host: str = "127.0.0.1"
    port: Port = 8000
    probe_port: Port | None = None
    origins: tuple[str, ...] = ()
    presence: bool = False
    binary: bool = False
    default_stream: str | None = None
    streams: dict[str, ServedStream] = {}
    webhooks: dict[str, ServedWebhook] = {}
    recurring: tuple[Schedule, ...] = ()
    backend: dict[str, Any] = {}
    """The arguments of ``Backend``, except its secret."""
    limits: ServerLimits = ServerLimits()

    @property
    def rules(self) -> dict[str, Rules]:
        return {name: stream.rules for name, stream in self.streams.items()}


def load_config(values: Mapping[str, Any], more_streams: Mapping[str, Any]) -> Config:
    """Validate ``values`` and build the configuration, adding any ``more_streams`` that it doesn't already define."""
    streams = {}
    for name, table in {**more_streams, **_table("[streams.NAME]", values.get("streams", {}))}.items():
        where = f"[streams.{name}]"
        check_names(where, _table(where, table), set(ServedStream.__struct_fields__) - {"name"})
        stream = ServedStream(**_converted(f"{where}: ", {**table, "name": name}, ServedStream))
        streams[stream.name] = stream
        if table.get("per_user") == "":
            # An empty value would set no rule, and every client would get everyone's private data.
            raise ConfigurationError(f'{where}: per_user is empty; name a field, such as "hands", or remove the line')
        if stream.durable and "nobody" not in (stream.publish, stream.subscribe) and not stream.ephemeral:
            raise ConfigurationError(f"{where}: {not_kept(stream.name)}")
    if not streams:
        raise ConfigurationError("there is no stream: add [streams.room] to the file of --config, or use --stream room")
    webhooks = {}
    for name, table in _table("[webhooks.NAME]", values.get("webhooks", {})).items():
        webhooks[name] = load_webhook(f"[webhooks.{name}]", _table("[webhooks.NAME]", table), streams)
        stream = streams[webhooks[name].stream]
        if not stream.groups and "groups" in values.get("streams", {}).get(stream.name, {}):
            raise ConfigurationError(f"[streams.{stream.name}]: remove groups = false, because a webhook reads it")
        streams[stream.name] = msgspec.structs.replace(stream, groups=True)
    limits = _table("[limits]", values.get("limits", {}))
    field_types = get_type_hints(ServerLimits)
    check_names("[limits]", limits, field_types)
    whole = {name for name, kind in field_types.items() if kind in (int, int | None)}
    limits = {name: read_limit(name, value, whole=name in whole) for name, value in limits.items()}
    tables = {"streams", "webhooks", "recurring", "backend", "limits"}
    plain = {name: values[name] for name in values.keys() & set(Config.__struct_fields__) - tables}
    if isinstance(plain.get("host"), str):
        plain["host"] = unwrapped(plain["host"]).strip("[]")
    backend = _table("[backend]", values.get("backend", {}))
    if backend.keys() & {"secret", "secret_file"}:
        raise ConfigurationError("[backend]: write the secret as backend_secret(_file), above the first [table]")
    check_names("[backend]", backend, {field.name for field in dataclasses.fields(Backend)} - {"secret"})
    config = Config(
        **_converted("", plain, Config),
        backend=backend,
        streams=streams,
        webhooks=webhooks,
        recurring=read_schedules("[[recurring]]", _with_plain_floats(values.get("recurring", ())), streams),
        limits=ServerLimits(**limits),
    )
    checked_origins(config.origins)
    rules = Rulebook(streams, config.rules, config.default_stream, presence=config.presence, binary=config.binary)
    rules.check_record_joins(streams)
    return config


def backend_of(settings: Settings, config: Config) -> Backend | None:
    if config.backend and not settings.backend_secret:
        raise ConfigurationError(f"[backend] needs a secret: set ZZOL_BACKEND_SECRET(_FILE); {_GENERATE_KEY_HINT}")
    if config.backend:
        refuse_placeholder("backend_secret", unwrapped(settings.backend_secret))
    try:
        backend = Backend(secret=settings.backend_secret, **config.backend) if config.backend else None
    except ConfigurationError as error:
        raise ConfigurationError(f"[backend]: {error}") from None
    check_backend(backend, config.rules, config.limits)
    return backend


def webhooks_of(settings: Settings, config: Config) -> dict[str, Webhook]:
    common = (settings.webhook_secret, settings.second_webhook_secret)
    return {
        name: Webhook.checked(name, each.url, common if each.secret is None else each.secret, each.timeout)
        for name, each in config.webhooks.items()
    }


def client_tokens(settings: Settings, config: Config, *, dev: bool = False) -> Tokens | None:
    """Return the token verifier, or None if no key is configured and the backend authenticates connections."""
    if "connect" in config.backend and not (settings.token_key or settings.token_jwks_url):
        return None
    return tokens_of(settings, dev=dev)


def tokens_of(settings: Settings, *, dev: bool = False) -> Tokens:
    if not settings.token_key and not settings.token_jwks_url:
        raise ConfigurationError(
            f"there is no key for the clients' tokens: set ZZOL_TOKEN_KEY(_FILE); {_GENERATE_KEY_HINT}"
        )
    keys = {"token_key": settings.token_key, "second_token_key": settings.second_token_key}
    encoded_keys = {name: key.encode() for name, key in keys.items() if key}
    if dev:
        encoded_keys = _padded(encoded_keys)
    return Tokens(
        encoded_keys,
        audience=settings.token_audience or None,
        issuer=settings.token_issuer or None,
        leeway=settings.token_leeway,
        jwks_url=settings.token_jwks_url or None,
        subscriptions=settings.token_subscriptions,
    )


def _padded(keys: Mapping[str, bytes]) -> dict[str, bytes]:
    """Pad short secrets so that ``--dev`` accepts them. HMAC zero-pads keys anyway, so signatures don't change."""
    return {name: checked_key(name, key).ljust(64, b"\0") for name, key in keys.items()}


def api_keys(settings: Settings, *, dev: bool = False) -> list[str]:
    """Return the accepted HTTP API keys. If there are none, the API rejects every call."""
    keys = {"api_key": settings.api_key, "second_api_key": settings.second_api_key}
    given = [checked_key(name, key) for name, key in keys.items() if key]
    if not dev and any(len(key) < _MIN_API_KEY_CHARS for key in given):
        raise ConfigurationError(f"an API key needs at least {_MIN_API_KEY_CHARS} characters; {_GENERATE_KEY_HINT}")
    return given


def has_dashboard(settings: Settings) -> bool:
    return bool(settings.dashboard_password or settings.dashboard_readonly_password or settings.dashboard_token)


def _table(where: str, value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ConfigurationError(f"write {where} on a line of its own, and its values below it")
    return value


def _with_plain_floats(value: object) -> object:
    """Replace the float subclass that ``read_file`` uses for numbers such as 1.500, which event data can't contain."""
    if isinstance(value, dict):
        return {name: _with_plain_floats(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_with_plain_floats(inner) for inner in value]
    return float(value) if isinstance(value, float) else value


def _converted(where: str, values: Mapping[str, Any], owner: type) -> dict[str, Any]:
    field_types = get_type_hints(owner, include_extras=True)
    return {name: read(where + name, value, field_types[name]) for name, value in values.items()}
