"""Read the TOML file that commands accept with ``--config``.

Command-line options override environment variables, which override the file.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from zzol_relay.base.config.parsing.ambiguous_numbers import toml_float
from zzol_relay.base.config.parsing.placeholders import fill
from zzol_relay.base.config.parsing.values import suggestion
from zzol_relay.base.config.settings import SECRETS, STORED_NAMES, Settings, empty_variables, value_sources
from zzol_relay.base.errors import ConfigurationError

SERVER_KEYS = (
    "host",
    "port",
    "probe_port",
    "origins",
    "presence",
    "binary",
    "default_stream",
    "streams",
    "webhooks",
    "recurring",
    "backend",
    "limits",
)
"""Top-level keys that aren't ``Settings`` fields. ``server.config`` reads them."""
_FROM_FILES = {f"{name}_file": name for name in (*SECRETS, "database_url", "redis_url")}
_TOP_LEVEL_KEYS = frozenset((*SERVER_KEYS, *Settings.__struct_fields__, *_FROM_FILES))
"""The names that belong above the first table."""
_ALSO_IN_TABLES = {"streams": {"retention", "presence", "binary"}, "webhooks": {"on_dead_letter"}}
"""Top-level keys that are also valid, with their own meaning, in ``[streams.NAME]`` or ``[webhooks.NAME]``."""
_AUTH_SETTINGS = SECRETS | {"token_jwks_url", "token_audience", "token_issuer"}


class _Unfilled(str):
    """A string left unexpanded because it refers to a missing environment variable. ``problem`` is the error text.

    The error is deferred until the value is used. For example, a migration job may share the servers' configuration
    file without having their secrets.
    """

    problem: str


def read_file(path: Path | None) -> dict[str, Any]:
    """Return the values in the configuration file, or an empty dict if ``path`` is None.

    ``${NAME}`` placeholders are expanded, and each ``NAME_file`` key becomes ``NAME`` with that file's contents.
    Missing variables don't raise an error here, so pass the values that you use to ``load_settings`` or
    ``require_variables``.
    """
    if path is None:
        return {}
    values: dict[str, Any] = _filled(str(path), _parse(path, _read(path)))
    _read_named_files(path, values, _FROM_FILES)
    for table in values["webhooks"].values() if isinstance(values.get("webhooks"), dict) else ():
        if isinstance(table, dict):
            _read_named_files(path, table, {"secret_file": "secret", "url_file": "url"})
    return values


def load_settings(file: Mapping[str, Any], options: Mapping[str, Any], *, needs_keys: bool = True) -> Settings:
    """Build settings from ``options``, the environment and the result of ``read_file``, in order of precedence.

    If ``needs_keys`` is False, keys and passwords that refer to missing variables are skipped instead of raising an
    error.
    """
    unset = {name for name, origin in value_sources(os.environ, options).items() if origin == "default"}
    from_file = {name: value for name, value in file.items() if name in unset}
    if not needs_keys:
        for name in from_file.keys() & _AUTH_SETTINGS:
            if isinstance(from_file[name], _Unfilled):
                del from_file[name]
    require_variables(from_file)
    for name, variable in empty_variables(os.environ).items():
        is_used = name not in options and (needs_keys or name not in _AUTH_SETTINGS)
        # Compose writes an empty value for a variable that is unset, which could turn off a check of the file's.
        if is_used and file.get(name) and name not in STORED_NAMES:
            raise ConfigurationError(
                f"{variable} is empty, but the configuration file sets {name}; unset the variable to use the file's"
                " value, or remove the value from the file"
            )
    return Settings.load(**from_file, **options)


def require_variables(values: object) -> None:
    """Raise ``ConfigurationError`` if any of these values from ``read_file`` refers to a missing variable."""
    if isinstance(values, _Unfilled):
        raise ConfigurationError(values.problem)
    if isinstance(values, dict):
        require_variables(list(values.values()))
    elif isinstance(values, list):
        for value in values:
            require_variables(value)


def check_names(where: str, names: Collection[str], known: Collection[str]) -> None:
    """Raise ``ConfigurationError`` for a name that isn't in ``known``. ``where`` identifies the file or table."""
    for name in names:
        if name in known:
            continue
        if name in _TOP_LEVEL_KEYS:
            raise ConfigurationError(f"{where}: {_move_up(name)}")
        hint = suggestion(name, known)
        if where.startswith("["):
            hint += f"{' The' if hint else '; the'} known names are {', '.join(sorted(known))}"
        raise ConfigurationError(f"{where}: {name!r} is unknown{hint or '; zzol-relay settings lists the settings'}")


def _is_misplaced(path: tuple[str, ...], name: str) -> bool:
    is_stream_or_webhook = len(path) == 2
    own_names = _ALSO_IN_TABLES.get(path[0], ()) if is_stream_or_webhook else ()
    return name in _TOP_LEVEL_KEYS and name not in own_names


def _refuse_misplaced(path: tuple[str, ...], table: Mapping[str, Any]) -> None:
    """Raise ``ConfigurationError`` for a top-level setting inside a table.

    This is an easy mistake to make: a line appended to a TOML file becomes part of the last table.
    """
    for name, value in table.items():
        if isinstance(value, dict):
            _refuse_misplaced((*path, name), value)
        elif path and _is_misplaced(path, name):
            raise ConfigurationError(f"[{'.'.join(path)}]: {_move_up(name)}")


def _move_up(name: str) -> str:
    return f"move {name!r} to the top of the file, above the first [table]"


def _parse(path: Path, text: str) -> dict[str, Any]:
    try:
        values = tomllib.loads(text, parse_float=toml_float)
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"{path} is not TOML: {error}{_toml_hint(str(error), text)}") from None
    check_names(str(path), values, _TOP_LEVEL_KEYS)
    _refuse_misplaced((), values)
    return values


def _filled(where: str, value: Any) -> Any:
    """Expand placeholders in all nested strings. This runs after parsing, so a variable can't inject settings."""
    if isinstance(value, dict):
        return {name: _filled(f"{where}: {name}", inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_filled(where, inner) for inner in value]
    if not isinstance(value, str):
        return value
    try:
        return fill(value, os.environ)
    except ConfigurationError as error:
        unfilled = _Unfilled(value)
        unfilled.problem = f"{where}: {error}"
        return unfilled


def _read_named_files(path: Path, values: dict[str, Any], from_files: Mapping[str, str]) -> None:
    for name in values.keys() & from_files.keys():
        if from_files[name] in values:
            raise ConfigurationError(f"{path} has both {from_files[name]} and {name}; remove one")
        named = values.pop(name)
        if isinstance(named, _Unfilled):
            values[from_files[name]] = named
        else:
            values[from_files[name]] = _read(path.parent / str(named)).strip()


def _toml_hint(error: str, text: str) -> str:
    location = re.search(r"at line (\d+)", error)
    if location and "\u00a0" in text.split("\n")[int(location[1]) - 1]:
        return "; this line has a no-break space, as web pages do: type its spaces again"
    if re.match("Invalid value|Expected newline", error):
        return '; put text in straight quotes ("10m", "yes"), and write true and false in small letters'
    if error.startswith("Cannot overwrite a value"):
        return "; the name is there twice, or it is a setting that belongs above the first [table]"
    if "Unescaped" in error or "hex value" in error:
        return "; put text with a backslash in single quotes"
    return "; --config takes TOML, so write NAME = VALUE" if re.match("Expected '='|Invalid statement", error) else ""


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", "it is not UTF-8; save it as UTF-8")
        raise ConfigurationError(f"cannot read {path}: {reason}") from None
