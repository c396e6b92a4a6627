"""Put numbers into the report's sentences."""

from __future__ import annotations


def quantity(count: int, singular: str, plural: str = "") -> str:
    """Return the count with its noun, such as "1 room" or "1,200 rooms". ``plural`` defaults to adding an "s"."""
    return f"{count:,} {singular if count == 1 else plural or f'{singular}s'}"


def deliveries(count: int) -> str:
    return quantity(count, "delivery", "deliveries")
