"""Put counts into messages."""

from __future__ import annotations


def quantity(count: int, singular: str, plural: str = "") -> str:
    """Return the count with its noun, such as "1 room" or "1,200 rooms". ``plural`` defaults to adding an "s"."""
    if count == 1:
        return f"1 {singular}"
    noun = plural or f"{singular}s"
    return f"{count:,} {noun}"
