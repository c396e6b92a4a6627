"""Helpers for Redis stream entry IDs, which have the form ``<milliseconds>-<number>``."""

from __future__ import annotations

import functools
from datetime import UTC, datetime


# Cached because readers, projections and hubs all compare the same few IDs.
@functools.lru_cache(256)
def entry_order(entry_id: str) -> tuple[int, int]:
    """Return a sort key for an entry ID, since IDs don't sort correctly as strings. An empty ID sorts first."""
    milliseconds, _, number = entry_id.partition("-")
    return int(milliseconds or 0), int(number or 0)


def added_at(entry_id: str) -> datetime:
    """Return the time at which Redis added the entry, as a naive UTC datetime."""
    return datetime.fromtimestamp(entry_order(entry_id)[0] / 1000, UTC).replace(tzinfo=None)


def id_before(entry_id: str) -> str:
    """Return the highest possible entry ID below this one, or '0-0' if there is none."""
    milliseconds, number = entry_order(entry_id)
    if number or not milliseconds:
        return f"{milliseconds}-{max(0, number - 1)}"
    return f"{milliseconds - 1}-{2**64 - 1}"
