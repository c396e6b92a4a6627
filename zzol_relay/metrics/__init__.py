"""Prometheus metrics for a relay, as described in docs/reference/metrics.md. Requires the ``metrics`` extra.

Start reading at ``families``, which defines the metrics. ``samples`` computes their values from telemetry events.
``collector`` adds handler and callback timings, and exposes both to Prometheus.
"""

from zzol_relay.metrics.collector import Metrics
from zzol_relay.metrics.families import BUCKETS, METRICS, Metric

__all__ = ["BUCKETS", "METRICS", "Metric", "Metrics"]
