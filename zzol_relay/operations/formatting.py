"""Formats and parses times, numbers and payloads for the command line and the dashboard."""

from __future__ import annotations

import re
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime

from zzol_relay.base.config.parsing import values
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.data import format_data
from zzol_relay.operations.sql.statistics import CAP

_MAX_DURATION_SECONDS = 100 * 365 * 86400
_MAX_PAYLOAD_CHARACTERS = 256 * 1024
_INDENT = 2
_STRING_OR_MARK = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(?P<mark>[][{},])', re.DOTALL)


def format_count(number: int | None) -> str:
    """Format a count as ``1,234``, or None as ``-``. The cap on bounded counts, 100,001, becomes ``over 100,000``."""
    if number is None:
        return "-"
    return f"over {CAP:,}" if number == CAP + 1 else f"{number:,}"


def format_capped_count(number: int) -> str:
    """Format a count that is capped at 100,000 as ``1,234``, or as ``at least 100,000`` if it reached the cap."""
    return f"at least {number:,}" if number == CAP else f"{number:,}"


def first_five(texts: Sequence[str], separator: str = ", ") -> str:
    """Join at most five texts: ``a, b, c, d, e, and 2 more``."""
    more = f"{separator}and {len(texts) - 5} more" if len(texts) > 5 else ""
    return separator.join(texts[:5]) + more


def format_quantity(number: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, as in ``1 event`` or ``1,234 events``. ``plural`` defaults to adding an "s"."""
    return f"{format_count(number)} {_inflect(number, singular, plural)}"


def format_names(names: Sequence[str], singular: str, plural: str = "") -> str:
    """Format up to five names with their noun, as in ``stream a`` or ``streams a, b and c``."""
    listed = f"{', '.join(names[:-1])} and {names[-1]}" if 1 < len(names) <= 5 else first_five(names)
    return f"{_inflect(len(names), singular, plural)} {listed}"


def _inflect(number: int, singular: str, plural: str) -> str:
    return singular if number == 1 else plural or f"{singular}s"


def format_rate(number: float | None) -> str:
    """Format a rate as ``12,346``, ``1.2`` or ``0.02``, or None as ``-``."""
    if number is None:
        return "-"
    if number >= 100 or not number:
        return f"{number:,.0f}"
    if number >= 0.1:
        return f"{number:.1f}"
    return f"{number:.2f}"


def format_size(value: int) -> str:
    """Format a size in bytes, for example as ``5.0 MiB``."""
    for size, unit in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if value >= size:
            return f"{value / size:.1f} {unit}"
    return f"{value} B"


def format_duration(seconds: float | None) -> str:
    """Format a duration as ``1.4 ms``, ``42 s``, ``1.5 min``, ``2 h`` or ``10 d``, or None as ``-``."""
    if seconds is None:
        return "-"
    if seconds == 0:
        return "0 s"
    size, unit = next(
        ((size, unit) for size, unit in ((86400.0, "d"), (3600.0, "h"), (60.0, "min"), (1.0, "s")) if seconds >= size),
        (0.001, "ms"),
    )
    value = seconds / size
    return f"{round(value, 1):g} {unit}" if value < 10 else f"{value:.0f} {unit}"


def format_time(moment: datetime | float | None) -> str:
    """Format a time as ``2026-01-31 08:15:00Z``, or None as ``-``. Datetimes must be in UTC, as the database's are."""
    if moment is None:
        return "-"
    found = moment if isinstance(moment, datetime) else datetime.fromtimestamp(moment, UTC)
    return f"{found:%Y-%m-%d %H:%M:%S}Z"


def format_relative(moment: datetime) -> str:
    """Format a time as ``3 min ago``, ``now`` or ``in 12 s``. It is interpreted as UTC."""
    ahead = round((moment.replace(tzinfo=UTC) - datetime.now(UTC)).total_seconds())
    if ahead > 0:
        return f"in {format_duration(ahead)}"
    if ahead < 0:
        return f"{format_duration(-ahead)} ago"
    return "now"


def format_payload(payload: bytes) -> str:
    """Format a payload for display, truncated to ``_MAX_PAYLOAD_CHARACTERS``.

    JSON is indented if the result fits within the limit. Anything else is shown as plain text.
    """
    try:
        text = format_data(payload, indent=_INDENT if _fits_if_indented(payload) else -1)
    except ValueError:
        text = payload.decode(errors="replace")
    more = len(text) - _MAX_PAYLOAD_CHARACTERS
    return f"{text[:_MAX_PAYLOAD_CHARACTERS]}\n… and {more:,} characters more" if more > 0 else text


def _fits_if_indented(payload: bytes) -> bool:
    """Estimate whether the indented payload would fit. Indenting 240 kB nested 250 levels deep would produce 60 MB."""
    size = len(payload)
    depth = 0
    for token in _STRING_OR_MARK.finditer(payload):
        mark = token["mark"]
        if mark is None:
            continue
        if mark in b"[{":
            depth += 1
        elif mark in b"]}":
            depth -= 1
        # Each bracket, brace or comma adds a newline and indentation.
        size += 1 + _INDENT * depth
        if size > _MAX_PAYLOAD_CHARACTERS:
            return False
    return True


def parse_number(text: str) -> int | None:
    """Parse a non-negative integer from a URL or a form, or return None if it is invalid."""
    return int(text) if text.isdecimal() and len(text) < 19 else None


def parse_duration(text: str) -> float:
    """Convert ``90``, ``90s``, ``15m``, ``2h`` or ``1d`` to seconds. Raises ``ConfigurationError`` for invalid text."""
    seconds = values.duration(text)
    if seconds > _MAX_DURATION_SECONDS:
        raise ConfigurationError(f"{text!r} is more than 100 years; write 90s, 15m, 2h or 1d")
    return seconds


def parse_event_id(text: str) -> uuid.UUID | None:
    """Parse an event ID, or return None if the text isn't a UUID."""
    try:
        return uuid.UUID(text)
    except ValueError:
        return None


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time (UTC by default), or a duration meaning that long ago.

    Raises ``ConfigurationError`` for invalid text.
    """
    return values.parse_time(text, datetime.now(UTC))
