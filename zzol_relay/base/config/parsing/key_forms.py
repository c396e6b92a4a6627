"""Handle values that were pasted with a stray byte order mark, line ending or quotes."""

from __future__ import annotations

from typing import AnyStr

from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.errors import ConfigurationError

_BLANKS = " \t\r\n\ufeff\u00a0\u200b"
_QUOTES = ('""', "''", "“”", "‘’")


def unwrapped(text: str) -> str:
    """Strip surrounding whitespace, byte order marks and one pair of quotes from ``text``."""
    text = text.strip(_BLANKS)
    return text[1:-1].strip(_BLANKS) if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def checked_key(name: str, key: AnyStr) -> AnyStr:
    """Return the key or password of the setting ``name``, exactly as given. Only a PEM key is cleaned up.

    Raises ``ConfigurationError`` if the key is a placeholder such as ``${KEY}``, or has stray characters around it. We
    can't know whether the other party's copy has them too.
    """
    try:
        text = key.decode() if isinstance(key, bytes) else key
    except UnicodeDecodeError:
        return key
    clean = unwrapped(text)
    refuse_placeholder(name, clean)
    if "-----BEGIN" in clean:
        # Environment variables and JSON files often hold a PEM key on one line, with escaped newlines.
        pem = clean.replace("\\r", "").replace("\\n", "\n")
        return pem.encode() if isinstance(key, bytes) else pem
    if clean != text:
        raise ConfigurationError(
            f"{name} has quotes, spaces, a line break or a byte order mark around it; remove them, both here and"
            " wherever else the key is used"
        )
    return key
