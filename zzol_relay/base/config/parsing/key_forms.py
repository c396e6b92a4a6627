"""Handle keys and passwords that were pasted with a stray byte order mark, line ending or quotes."""

from __future__ import annotations

import functools
from typing import AnyStr

from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.settings")

_BLANKS = " \t\r\n\ufeff\u00a0\u200b"
_QUOTES = ('""', "''", "“”", "‘’")


def unwrapped(text: str) -> str:
    """Strip surrounding whitespace, byte order marks and one pair of quotes from ``text``."""
    text = text.strip(_BLANKS)
    return text[1:-1].strip(_BLANKS) if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def key_forms(name: str, key: AnyStr, *, shortest: int = 1, is_password: bool = False) -> tuple[AnyStr, ...]:
    """Return the accepted variants of ``key``: the literal key, followed by the cleaned-up key if it differs.

    The literal key is used for signing, but both are accepted because the other party may have either. If they differ,
    a warning is logged once for the setting ``name``. The cleaned-up key is omitted if it is shorter than ``shortest``.
    An empty key has no variants, and a PEM key has only the cleaned-up one.

    Raises ``ConfigurationError`` if the key is a placeholder such as ``${KEY}`` (see ``refuse_placeholder``).
    """
    if not key:
        return ()
    try:
        text = key.decode() if isinstance(key, bytes) else key
    except UnicodeDecodeError:
        return (key,)
    clean = unwrapped(text)
    refuse_placeholder(name, clean, is_password=is_password)
    if is_pem := "-----BEGIN" in clean:
        # Environment variables and JSON files often hold a PEM key on one line, with escaped newlines.
        clean = clean.replace("\\r", "").replace("\\n", "\n")
    cleaned = clean.encode() if isinstance(key, bytes) else clean
    if is_pem or cleaned == key:
        return (cleaned,)
    usable = len(cleaned) >= max(shortest, 1)
    _warn(name, _extras(text), usable)
    return (key, cleaned) if usable else (key,)


def _extras(text: str) -> str:
    found = {
        "a byte order mark": "\ufeff" in text,
        "a line end": "\r" in text or "\n" in text,
        "quotes around it": unwrapped(text) != text.strip(_BLANKS),
    }
    return " and ".join(extra for extra, there in found.items() if there) or "spaces around it"


@functools.lru_cache(maxsize=64)
def _warn(name: str, extras: str, usable: bool) -> None:
    about = {"setting": name, "has": extras}
    if usable:
        _log.warning(
            "a key contains characters that are probably unintended; it is accepted with and without them", extra=about
        )
    else:
        _log.warning(
            "a key contains characters that are probably unintended; they are treated as part of the key, which would"
            " be too short without them",
            extra=about,
        )
