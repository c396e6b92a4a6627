"""Reads the durations of handlers and callbacks from a relay. A telemetry event for each call would cost too much."""

from __future__ import annotations

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.reporting.histogram import Histogram


def durations_of(relay: Relay | None) -> dict[tuple[str, tuple[str, ...]], Histogram]:
    """The histograms by metric and labels. Empty for an object that only has the public methods of a relay."""
    if not isinstance(relay, Relay):
        return {}
    process = process_of(relay)
    by_metric = {
        "zzol_consumer_handler_seconds": process.consumers.durations(),
        "zzol_hub_callback_seconds": process.realtime.callback_durations.copy(),
    }
    return {(metric, (label,)): each for metric, by_label in by_metric.items() for label, each in by_label.items()}
