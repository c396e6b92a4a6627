"""Keys and passwords as people paste them: with a byte order mark, a line end or quotes that are not meant."""

from __future__ import annotations

import functools
from typing import AnyStr

from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.settings")

_BLANKS = " \t\r\n\ufeff\u00a0\u200b"
_QUOTES = ('""', "''", "“”", "‘’")


def unwrapped(text: str) -> str:
    """``text`` without byte order marks, spaces, line ends and one pair of quotes around it."""
    text = text.strip(_BLANKS)
    return text[1:-1].strip(_BLANKS) if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def key_forms(name: str, key: AnyStr, *, shortest: int = 1, is_password: bool = False) -> tuple[AnyStr, ...]:
    """The forms of ``key`` to accept: the literal one, which signs, and the cleaned one if it differs.

    The other side may have either. A cleaned form below the length ``shortest`` is left out. Logs one warning that
    names the setting ``name``. An empty key has no forms. A PEM key has only its cleaned form.
    Raises ``ConfigurationError`` for a placeholder, such as ``${KEY}``. See ``refuse_placeholder``.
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
        # A variable or a JSON file often has the key in one line.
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
            "a key has characters that are probably not meant; it is accepted with and without them", extra=about
        )
    else:
        _log.warning(
            "a key has characters that are probably not meant; they count, because it is too short without them",
            extra=about,
        )
