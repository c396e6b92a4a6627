"""Describes filters in words, for prompts and the audit log."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

_UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))


def describe_filter(fields: Mapping[str, Any]) -> str:
    """Describe the result of ``DeadLetterFilter.given()`` or its copy in the audit log: ``type a, older than 2 h``."""
    return ", ".join(_describe_field(name, value) for name, value in fields.items())


def _describe_field(name: str, value: Any) -> str:
    match name, value:
        case "older_than" | "newer_than", int() | float():
            return f"{name.replace('_', ' ')} {exact_duration(value)}"
        case "failed_before", _:
            return f"failed before {readable_time(value)}"
        case "error", _:
            return f'error contains "{value}"'
        case "group", _:
            return f"error group {value}"
        case "consumer", "":
            return "no consumer (failed to publish)"
        case _:
            return f"{name} {value}"


def exact_duration(seconds: float) -> str:
    """Format a duration as ``1 h 40 min``. Unlike ``format_duration``, this doesn't round what an operator typed."""
    parts = []
    for size, unit in _UNITS:
        number, seconds = divmod(seconds, size)
        if number:
            parts.append(f"{number:.0f} {unit}")
    if seconds or not parts:
        parts.append(f"{seconds:g} s")
    return " ".join(parts)


def readable_time(stored: object) -> str:
    """Format an ISO 8601 time (UTC by default) as ``2026-01-31 08:15:00 UTC``. Other values are only made text."""
    try:
        moment = datetime.fromisoformat(str(stored))
    except ValueError:
        return str(stored)
    if moment.utcoffset():
        moment = moment.astimezone(UTC)
    return f"{moment:%Y-%m-%d %H:%M:%S} UTC"
