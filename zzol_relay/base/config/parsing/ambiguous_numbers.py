"""Refuse numbers that could mean two things, with an error that shows how to write each of them.

Examples are ``6M`` (minutes or months), ``20.000`` (twenty or twenty thousand) and a retention period of 7 (seconds or
days).
"""

from __future__ import annotations

import re

from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.errors import ConfigurationError

_THOUSANDS = re.compile(r"(?<![\d._])([1-9]\d{0,2})\.(\d{3})(?![\d._eE])")
_MONTHS = re.compile(r"([\d.]+) *M")
_CLOCK = re.compile(r"(\d+)\.(15|30|45) *h[a-z]*", re.IGNORECASE)
_ONE_LETTER = re.compile(r"([\d.]+) *([kmg])", re.IGNORECASE)
_HOUR_SECONDS = 3600


class DottedNumber(float):
    """A TOML float that keeps its source text in ``written``, so that ``20.000`` can be told apart from ``20.0``."""

    written: str


def toml_float(text: str) -> float:
    """Parse a float for ``tomllib``, keeping the source text if the dot could be a thousands separator."""
    if not _THOUSANDS.search(text):
        return float(text)
    number = DottedNumber(text)
    number.written = text
    return number


def refuse_ambiguous(value: object, unit: str = "") -> None:
    """Raise ``ConfigurationError`` if ``value`` is ambiguous. ``unit`` is ``s``, ``bytes`` or empty.

    The error quotes ``value``, so call this only once it has been parsed as a number, and therefore isn't a secret.
    """
    written = value.written if isinstance(value, DottedNumber) else value
    if isinstance(written, str) and (advice := _advice(unwrapped(written), unit)):
        raise ConfigurationError(f"{unwrapped(written)!r} is ambiguous; write {advice}")


def refuse_missing_unit(seconds: float, needs_unit_below: float) -> None:
    """Raise ``ConfigurationError`` if a retention period without a unit is so short that it may be meant as days.

    Zero and multiples of 3600 are clearly meant as seconds.
    """
    if 0 < seconds < needs_unit_below and seconds % _HOUR_SECONDS != 0:
        written = f"{seconds:.15g}"
        raise ConfigurationError(f"{written} needs a unit; write '{written}d' for days, or '{written}s' for seconds")


def _advice(written: str, unit: str) -> str | None:
    if unit == "s" and (found := _MONTHS.fullmatch(written)):
        return f"{found[1]}m for minutes, or {float(found[1]) * 30:g}d for months"
    if unit == "s" and (found := _CLOCK.fullmatch(written)):
        return f"{found[1]}h{found[2]}m for hours and minutes, or {float(f'{found[1]}.{found[2]}') * 60:g}m"
    if found := _THOUSANDS.search(written):
        before = written[: found.start()]
        after = written[found.end() :]
        # Only exactly three decimal places are ambiguous, so suggest the same number with fewer or more.
        decimal = found[0].rstrip("0").rstrip(".") if found[0].endswith("0") else f"{found[0]}0"
        return f"{before}{found[1]}{found[2]}{after} if the dot separates thousands, or {before}{decimal}{after}"
    if unit == "bytes" and (found := _ONE_LETTER.fullmatch(written)):
        size = found[1] + found[2].upper()
        return f"{size}iB for steps of 1024, or {size}B for steps of 1000"
    return None
