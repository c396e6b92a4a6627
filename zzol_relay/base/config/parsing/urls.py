"""What the parsers of database URLs and of Redis URLs share. No message holds a URL, because of its password."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection
from urllib.parse import unquote

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.settings")


def unescaped(text: str) -> str:
    """Decode percent-encoding. A text that does not decode to UTF-8 is meant as it is: ``50%Dec``."""
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        return text


def plain_name(option: str) -> str:
    """Normalise an option's name: the result is the same for ``ssl-mode``, ``ssl_mode`` and ``sslMode``."""
    return option.lower().replace("-", "").replace("_", "")


def options_in(
    setting: str, query: str, rename: Callable[[str], str], *, first_counts: Collection[str] = ()
) -> dict[str, str]:
    """The options of a query that have a value, by the names that ``rename`` gives them.

    An option with two values is refused, unless it is in ``first_counts``.
    """
    options: dict[str, str] = {}
    for pair in filter(None, query.replace("&amp;", "&").split("&")):
        written, _, value = (unescaped(part.replace("+", " ")) for part in pair.partition("="))
        # Tools that write a timeout in camel case count milliseconds.
        name = written if written.endswith("Timeout") else rename(written)
        if not value:
            warn(setting, f"the option {name} has no value, and so no effect")
            continue
        if options.setdefault(name, value) == value:
            continue
        if name not in first_counts:
            raise ConfigurationError(f"{setting} has the option {name} twice; remove one")
        warn(setting, f"it has the option {name} twice; the first one is used")
    return options


def check_file(setting: str, option: str, path: str) -> None:
    """Raise if the file is unreadable. Drivers would not say which file is missing, and only when they connect."""
    try:
        with open(path, "rb"):
            pass
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{setting}: {option} cannot be read: {getattr(error, 'strerror', error)}") from None


@functools.lru_cache(maxsize=64)
def warn(setting: str, problem: str) -> None:
    """Logs each problem once, although a URL is read for many connections."""
    _log.warning("a part of a URL is not used as written", extra={"setting": setting, "problem": problem})
