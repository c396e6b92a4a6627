"""Prometheus metrics of a relay. docs/reference/metrics.md describes each one. They need the extra ``metrics``.

To read the code, begin with ``families``, the list of all metrics. ``samples`` turns telemetry into their values, and
``collector`` hands these to Prometheus, with the ``durations`` of handlers and callbacks.
"""

from zzol_relay.base.early.lazy_adapters import add_arguments, add_names
from zzol_relay.metrics.collector import Metrics
from zzol_relay.metrics.families import BUCKETS, METRICS, Metric

__all__ = ["BUCKETS", "METRICS", "Metric", "Metrics"]

add_names(__name__, "metrics", Watched="Use Relay.")  # compat
add_arguments(Metrics, "attach", "metrics.attach", when=lambda self, relay: not hasattr(relay, "paused"))  # compat
