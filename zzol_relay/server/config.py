"""The configuration file. Options override environment variables, which override the file."""

from __future__ import annotations

import dataclasses
import difflib
import importlib.util
import os
import re
import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec import Meta

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.hub import Limits, Tokens
from zzol_relay.hub.origins import checked_origins
from zzol_relay.settings import SECRETS, Settings, Stream, origins

__all__ = [
    "Config",
    "ServedStream",
    "api_keys",
    "has_dashboard",
    "load_config",
    "load_settings",
    "read_file",
    "tokens_of",
]

T = TypeVar("T")
Port = Annotated[int, Meta(ge=0, le=65535)]

_SHORTEST_API_KEY = 20
_FROM_FILES = {f"{name}_file": name for name in (*SECRETS, "database_url", "redis_url")}
_MAKE_ONE = "'openssl rand -hex 32' makes one"


class ServedStream(Stream, frozen=True, kw_only=True):
    """A stream, and what WebSocket clients may do with its channels.

    ``token``: a token names the channel or the stream. ``user``: any valid token with a user. Only subscribers publish.
    """

    subscribe: Literal["nobody", "token", "user", "anyone"] = "token"
    publish: Literal["nobody", "user", "anyone"] = "nobody"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits(Limits):
    """The limits of the hub, and those of the HTTP API. ``Limits`` checks them all."""

    api_body: int = 1024 * 1024
    api_calls: int = 256
    api_channels: int = 1000
    http_timeout: float = 10.0


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """What the file has beside the settings. docs/serve.md explains each name."""

    host: str = "127.0.0.1"
    port: Port = 8000
    probe_port: Port | None = None
    origins: tuple[str, ...] = ()
    presence: bool = False
    streams: dict[str, ServedStream] = {}
    limits: ServerLimits = ServerLimits()


def read_file(path: Path | None) -> dict[str, Any]:
    """The values of the file, with each ``NAME_file`` replaced by ``NAME``. Without a path there are none."""
    if path is None:
        return {}
    try:
        values = tomllib.loads(_read(path))
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"{path} is not TOML: {error}") from None
    _check_names(str(path), values, (*Config.__struct_fields__, *Settings.__struct_fields__, *_FROM_FILES))
    for name in values.keys() & _FROM_FILES.keys():
        if _FROM_FILES[name] in values:
            raise ConfigurationError(f"{path} has both {_FROM_FILES[name]} and {name}; remove one")
        values[_FROM_FILES[name]] = _read(path.parent / str(values.pop(name))).strip()
    return values


def load_settings(file: Mapping[str, Any], options: Mapping[str, Any]) -> Settings:
    unset = {name for name, origin in origins(os.environ).items() if origin == "default"}
    settings = Settings.load(**{**{name: file[name] for name in file.keys() & unset}, **options})
    url = settings.database_url
    _check_database_url(url)
    # SQLAlchemy's default driver is not one of our dependencies.
    if importlib.util.find_spec("MySQLdb") is None:
        url = re.sub(r"^(mysql|mariadb)://", r"\1+pymysql://", url)
    return msgspec.structs.replace(settings, database_url=url)


def load_config(values: Mapping[str, Any], more_streams: Mapping[str, Any]) -> Config:
    """Check ``values``. ``more_streams`` are added, unless ``values`` has streams with these names."""
    streams = {}
    for name, table in {**more_streams, **_table("[streams.NAME]", values.get("streams", {}))}.items():
        where = f"[streams.{name}]"
        _check_names(where, _table(where, table), set(ServedStream.__struct_fields__) - {"name"})
        streams[name] = _convert(where, {**table, "name": name}, ServedStream)
    if not streams:
        raise ConfigurationError("there is no stream: add [streams.room] to the file of --config, or use --stream room")
    limits = _table("[limits]", values.get("limits", {}))
    _check_names("[limits]", limits, [field.name for field in dataclasses.fields(ServerLimits)])
    config = _convert("configuration", {**values, "streams": streams}, Config)
    checked_origins(config.origins)
    return config


def tokens_of(settings: Settings, *, dev: bool = False) -> Tokens:
    if not settings.token_key:
        raise ConfigurationError(f"there is no key for the clients' tokens: set ZZOL_TOKEN_KEY(_FILE); {_MAKE_ONE}")
    keys = {"token_key": settings.token_key, "second_token_key": settings.second_token_key}
    # With dev, a short secret is fine. HMAC itself fills a key up with zeros, so the signatures stay the same.
    return Tokens({name: key.encode().ljust(64 if dev else 0, b"\0") for name, key in keys.items() if key})


def api_keys(settings: Settings, *, dev: bool = False) -> list[str]:
    """The keys of the HTTP API. Without any, it refuses every call."""
    keys = [key for key in (settings.api_key, settings.second_api_key) if key]
    if not dev and any(len(key) < _SHORTEST_API_KEY for key in keys):
        raise ConfigurationError(f"an API key needs at least {_SHORTEST_API_KEY} characters; {_MAKE_ONE}")
    return keys


def has_dashboard(settings: Settings) -> bool:
    return bool(settings.dashboard_password or settings.dashboard_readonly_password or settings.dashboard_token)


def _check_database_url(url: str) -> None:
    if url.startswith("jdbc:"):
        raise ConfigurationError("database_url is a JDBC URL; write mysql://user:password@host:3306/database")
    # The rest of the password would count as the host, and appear in error messages.
    if re.match(r"[\w+]+://[^:/]*:[^@]*@[^/?]*@", url):
        raise ConfigurationError("database_url: write each @ in the password as %40")
    # Options of JDBC are in camel case. Those of our drivers never are.
    if options := re.findall(r"[?&]([a-z]+[A-Z]\w*)=", url.rpartition("@")[2]):
        raise ConfigurationError(f"database_url takes no options of JDBC; remove {', '.join(options)}")


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"cannot read {path}: {getattr(error, 'strerror', 'it is not UTF-8')}") from None


def _table(where: str, value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ConfigurationError(f"write {where} on a line of its own, and its values below it")
    return value


def _check_names(where: str, names: Collection[str], known: Collection[str]) -> None:
    for name in names:
        if name in known:
            continue
        if name in (*Config.__struct_fields__, *Settings.__struct_fields__):
            raise ConfigurationError(f"{where}: move {name!r} to the top of the file, above the first [table]")
        close = difflib.get_close_matches(name, known, n=1)
        raise ConfigurationError(f"{where}: {name!r} is unknown" + (f"; did you mean {close[0]!r}?" if close else ""))


def _convert(where: str, values: Mapping[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert(values, kind)
    except msgspec.ValidationError as error:
        problem, _, path = str(error).partition(" - at `$.")
        name = path.rstrip("`")
        field = get_type_hints(kind).get(name)
        hint = f"; use one of {', '.join(map(repr, get_args(field)))}" if get_origin(field) is Literal else ""
        raise ConfigurationError(f"{where}: {name}: {problem}{hint}") from None
