"""Parse human-friendly values from arguments, environment variables and configuration files.

Invalid values raise ``ConfigurationError`` with a message that shows the correct syntax.
"""

from __future__ import annotations

import datetime
import difflib
import math
import re
import reprlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec
from msgspec import Meta

from zzol_relay.base.config.parsing.ambiguous_numbers import refuse_ambiguous, refuse_missing_unit
from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.reporting.masking import mask_value

_MAX_VALUE_CHARS = 100
_DECIMAL = r"(?:\d+(?:\.\d*)?|\.\d+)"
_SECONDS = {
    unit: Decimal(seconds)
    for units, seconds in {
        "ms msec millisecond milliseconds": "0.001",
        "s sec secs second seconds": "1",
        "m min mins minute minutes": "60",
        "h hr hrs hour hours": "3600",
        "d day days": "86400",
        "w week weeks": "604800",
    }.items()
    for unit in units.split()
}
_BYTES = {"b": 1, "byte": 1, "bytes": 1} | {
    letter + suffix: base**power
    for power, letter in enumerate("kmg", 1)
    for suffix, base in (("i", 1024), ("ib", 1024), ("b", 1000))
}
_BOOLEANS = dict.fromkeys(("true", "yes", "on", "1", "y", "t"), True)
_BOOLEANS |= dict.fromkeys(("false", "no", "off", "0", "n", "f"), False)


def read(name: str, value: object, kind: Any, *, is_seconds: bool = False) -> Any:
    """Convert ``value`` to the type ``kind`` and validate it.

    The type's ``Meta`` annotation supplies the bounds, and its ``extra`` dict may supply a ``unit`` or an ``example``.
    A duration must be finite unless ``extra["unlimited"]`` is set.
    A number below ``extra["needs_unit_below"]`` needs a unit, unless ``is_seconds`` says that its unit is known.
    """
    try:
        return _read(value, kind, is_seconds=is_seconds)
    except ConfigurationError as error:
        raise ConfigurationError(f"{name}: {error}") from None


def read_limit(name: str, value: object, *, whole: bool) -> Any:
    """Parse a limit, inferring its unit from ``name``.

    An integer limit (``whole=True``) is either a size or a count. Any other limit is either a rate or a duration.
    """
    if whole:
        unit = "bytes" if re.search("bytes|_(message|data|buffered|body)$", name) else ""
    else:
        unit = "" if name.endswith("per_second") else "s"
    extra = {"unit": unit, "unlimited": name == "max_delay"}
    return read(name, value, Annotated[int if whole else float, Meta(extra=extra)])


def duration(value: object, *, negative: bool = False) -> float:
    """Convert a duration such as ``90``, ``500ms``, ``15 min``, ``1h30m`` or a ``timedelta`` to seconds."""
    seconds = _seconds(value)
    if seconds is not None and (seconds >= 0 or negative):
        refuse_ambiguous(value, "s")
        return seconds
    raise ConfigurationError(f"{_shown(value)} is not a duration; write 90s, 15m, 2h or 1d, or 0.5 or 500ms")


def size(value: object) -> int:
    """Convert a size such as ``4096``, ``256KiB`` or ``1.5 MB`` to bytes.

    ``MB`` means 1,000,000 bytes, while ``MiB`` and ``Mi`` mean 1,048,576.
    """
    if _integer(value) is not None:
        return integer(value)
    match = re.fullmatch(rf"({_DECIMAL}) *([a-z]+)", _word(value))
    if match is not None:
        refuse_ambiguous(value, "bytes")
    if match is None or match[2] not in _BYTES:
        raise ConfigurationError(f"{_shown(value)} is not a size; write 4096, 256KiB or 4MB")
    return int(Decimal(match[1]) * _BYTES[match[2]])


def integer(value: object) -> int:
    """Parse ``10000``, ``10_000`` or ``10,000``."""
    number = _integer(value)
    if number is None:
        raise ConfigurationError(f"{_shown(value)} is not a whole number; write it like 500")
    refuse_ambiguous(value)
    return number


def boolean(value: object) -> bool:
    """Parse ``true``, ``yes``, ``on``, ``1`` and their opposites, ignoring case."""
    found = _BOOLEANS.get(_word(str(value)))
    if found is None:
        raise ConfigurationError(f"{_shown(value)} is neither true nor false; write true or false")
    return found


def choice(value: object, choices: Collection[str]) -> str:
    """Return the choice that matches ``value``, ignoring case and treating ``-`` and ``_`` as equivalent."""
    for each in choices:
        if _word(value).replace("-", "_") == each.lower().replace("-", "_"):
            return each
    if "off" in choices and _BOOLEANS.get(_word(str(value))) is False:
        # YAML parses an unquoted "off" as false.
        return "off"
    raise ConfigurationError(f"{_shown(value)} is not known; use one of {', '.join(map(repr, choices))}")


def parse_time(text: str, now: datetime.datetime) -> datetime.datetime:
    """Parse an ISO 8601 time (UTC unless it has an offset), Unix time in seconds, or a duration before ``now``."""
    word = _word(text)
    with suppress(ValueError, OverflowError):
        if word == "now":
            return now
        if re.fullmatch(r"\d{10}(\.\d+)?", word):
            return datetime.datetime.fromtimestamp(float(word), datetime.UTC)
        is_date = re.fullmatch(r"20\d\d[01]\d[0-3]\d", word)
        age = re.sub("(?i) ago$", "", unwrapped(text))
        if not is_date and _seconds(age) is not None:
            return now - datetime.timedelta(seconds=duration(age))
        iso = re.sub(r" *(utc|gmt|z)$", "", word)
        found = datetime.datetime.fromisoformat(re.sub(r" +(?=[+-]\d[\d:]*$)", "", iso).upper())
        # Reject a date followed directly by a UTC offset. Python accepts any character as the "T" separator, including
        # the offset's sign, so it would misread the offset as a time of day.
        if not re.fullmatch(r"[\d-]{10} *[+-][\d:]+", iso):
            found = found if found.utcoffset() is not None else found.replace(tzinfo=datetime.UTC)
            found.astimezone(datetime.UTC)
            return found
    raise ConfigurationError(
        f"{_shown(text)} is neither an ISO 8601 time nor a duration; write '2026-01-31 08:15 UTC',"
        " 2026-01-31T17:15+09:00 or 2h"
    )


def suggestion(name: str, known: Collection[str]) -> str:
    """Return a ``; did you mean ...?`` hint, or an empty string if no known name is similar."""
    close = difflib.get_close_matches(name.lower(), known, n=1)
    return f"; did you mean {close[0]!r}?" if close else ""


def _read(value: object, kind: Any, *, is_seconds: bool) -> Any:
    if get_origin(kind) in (Union, UnionType):
        (kind,) = (each for each in get_args(kind) if each is not NoneType)
        if value is None or value == "" or (value == "null" and _parts(kind)[0] is not str):
            return None
    kind, meta = _parts(kind)
    extra = meta.extra or {}
    if get_origin(kind) is Literal:
        return choice(value, get_args(kind))
    if get_origin(kind) is tuple:
        items = re.findall(r"[^\s,]+", unwrapped(value).strip("[]")) if isinstance(value, str) else value
        if not isinstance(items, list | tuple) or not all(isinstance(item, str) for item in items):
            raise ConfigurationError('write a list of texts: ["one", "two"]')
        return tuple(map(unwrapped, items))
    if kind is bool:
        return boolean(value)
    if kind is str:
        return _text(value, meta)
    number: float | None
    if kind is int:
        number = size(value) if extra.get("unit") == "bytes" else integer(value)
    else:
        number = duration(value) if extra.get("unit") == "s" else _number(value)
    if number is None:
        raise ConfigurationError(f"{_shown(value)} is not a number; write it like 20 or 0.25")
    if number == math.inf and extra.get("unit") == "s" and not extra.get("unlimited"):
        raise ConfigurationError("must be finite, not inf")
    try:
        checked = msgspec.convert(number, Annotated[kind, meta])
    except msgspec.ValidationError:
        bounds = (("above", meta.gt), ("at least", meta.ge), ("below", meta.lt), ("at most", meta.le))
        allowed = " and ".join(f"{words} {bound:.15g}" for words, bound in bounds if bound is not None)
        raise ConfigurationError(f"must be {allowed}, not {_shown(value)}") from None
    is_a_share = meta.le == 1
    if not is_a_share:
        refuse_ambiguous(value)
    is_bare_number = _number(value) is not None
    if is_bare_number and not is_seconds:
        refuse_missing_unit(number, extra.get("needs_unit_below", 0))
    return checked


def _parts(kind: Any) -> tuple[Any, Meta]:
    plain, meta = get_args(kind)[:2] if get_origin(kind) is Annotated else (kind, Meta())
    return plain, meta


def _text(value: object, meta: Meta) -> str:
    extra = meta.extra or {}
    if extra.get("time_of_day") and (match := re.fullmatch(r"(\d\d?):(\d\d)(:00)?", _word(str(value)))):
        value = f"{match[1]:0>2}:{match[2]}"
    if not isinstance(value, str):
        # Leave the value out of the message, because it may be a secret.
        given = "float" if isinstance(value, float) else type(value).__name__
        raise ConfigurationError(f"must be text, not {given}; put it in quotes")
    if meta.pattern is None:
        return value
    for form in (value, unwrapped(value)):
        if re.search(meta.pattern, form):
            return form
    raise ConfigurationError(f"{_shown(value)} is not valid; write {extra.get('example', meta.pattern)}")


def _seconds(value: object) -> float | None:
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if (number := _number(value)) is not None:
        return number
    word = _word(value)
    parts = re.findall(rf"({_DECIMAL}) *([a-z]+) *", word)
    if re.fullmatch(rf"({_DECIMAL} *[a-z]+ *)+", word) and all(unit in _SECONDS for _, unit in parts):
        return float(sum(Decimal(number) * _SECONDS[unit] for number, unit in parts))
    return None


def _integer(value: object) -> int | None:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if re.fullmatch(r"[+-]?(\d+|[1-9]\d{0,2}(,\d{3})+)", word := _word(value)):
        return int(word.replace(",", ""))
    number = _number(value)
    return int(number) if number is not None and number.is_integer() else None


def _number(value: object) -> float | None:
    if isinstance(value, bool) or not isinstance(value, str | int | float | Decimal):
        return None
    try:
        number = float(_word(value) if isinstance(value, str) else value)
    except (ValueError, OverflowError):
        return None
    return number if number == number else None


def _word(value: object) -> str:
    return unwrapped(value).lower() if isinstance(value, str) and len(value) <= _MAX_VALUE_CHARS else ""


def _shown(value: object) -> str:
    return "an empty value" if value == "" else reprlib.repr(mask_value(value) if isinstance(value, str) else value)


def as_strings(given: Iterable[str]) -> tuple[str, ...]:
    """Convert a collection of strings to a tuple. A bare string is one item, unless it is empty."""
    if isinstance(given, str) and given:
        return (given,)
    return tuple(given)
