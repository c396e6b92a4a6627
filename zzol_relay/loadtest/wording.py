"""Put numbers into the report's sentences."""

from __future__ import annotations

from zzol_relay.base.plurals import quantity


def deliveries(count: int) -> str:
    return quantity(count, "delivery", "deliveries")
