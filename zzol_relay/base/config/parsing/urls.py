"""Helpers for parsing database and Redis URLs. Messages never include the URL, which may contain a password."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import parse_qsl, unquote

from zzol_relay.base.errors import ConfigurationError


def unescaped(setting: str, text: str) -> str:
    """Decode percent-encoding. Raise ``ConfigurationError`` unless the result is valid UTF-8."""
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise ConfigurationError(f"{setting} has a % that doesn't encode a UTF-8 character; write % as %25") from None


def plain_name(option: str) -> str:
    """Normalize an option name, so that ``ssl-mode``, ``ssl_mode`` and ``sslMode`` are equivalent."""
    return option.lower().replace("-", "").replace("_", "")


def options_in(setting: str, query: str, rename: Callable[[str], str]) -> dict[str, str]:
    """Parse a query string into a dict, mapping names through ``rename``.

    Raises ``ConfigurationError`` if an option has conflicting values, or none, as when a template's variable is unset.
    """
    unescaped(setting, query)
    options: dict[str, str] = {}
    for written, value in parse_qsl(query, keep_blank_values=True):
        # Don't map camelCase timeouts to our options: tools that spell them this way use milliseconds, not seconds.
        name = written if written.endswith("Timeout") else rename(written)
        if not value:
            raise ConfigurationError(f"{setting}: the option {name} has no value; give it one, or remove it")
        if options.setdefault(name, value) != value:
            raise ConfigurationError(f"{setting} has the option {name} twice; remove the second one")
    return options


def check_file(setting: str, option: str, path: str) -> None:
    """Raise ``ConfigurationError`` if the file is unreadable.

    Drivers wouldn't fail until they connect, and their errors don't say which file is missing.
    """
    try:
        with open(path, "rb"):
            pass
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{setting}: {option} cannot be read: {getattr(error, 'strerror', error)}") from None
