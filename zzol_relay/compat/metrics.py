"""The metrics of the pre-release and 0.1, which ``ZZOL_OLD_METRICS=true`` adds to a scrape, and ``Watched``."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Protocol

from zzol_relay.base import telemetry
from zzol_relay.base.config.parsing.values import read
from zzol_relay.compat.deprecation import deprecated
from zzol_relay.compat.telemetry import HubDetached, HubRefusedInStream
from zzol_relay.metrics.collector import Metrics, Values, families_of
from zzol_relay.metrics.families import METRICS, Metric
from zzol_relay.metrics.samples import Samples
from zzol_relay.operations.sql.statistics import Backlog

_TODAY = {metric.name: metric for metric in METRICS}
_COPIES = {name: name.replace("_subscription_", "_tail_") for name in _TODAY if name.startswith("zzol_subscription_")}
_COPIES |= {"zzol_hub_subscribed": "zzol_hub_attached", "zzol_hub_subscriptions": "zzol_hub_connections"}
"""Maps current names to old names, for metrics whose labels and values haven't changed."""

OLD_METRICS = (
    *(dataclasses.replace(_TODAY[name], name=old, help=f"Deprecated: use {name}.") for name, old in _COPIES.items()),
    Metric("zzol_hub_detached", "counter", "Deprecated: use zzol_hub_closed.", ("stream", "reason")),
    dataclasses.replace(_TODAY["zzol_hub_refused"], labels=("stream", "reason")),
)
"""Two of these replace current metrics that have the same names but different labels."""

_ALL = tuple((_TODAY | {metric.name: metric for metric in OLD_METRICS}).values())
_REFUSED_BY_STREAM = "refused by stream"


def switch(metrics: Metrics, value: str) -> None:
    """Make ``metrics`` export the old names too if ``value``, read from ``ZZOL_OLD_METRICS``, is true."""
    if value and read("ZZOL_OLD_METRICS", value, bool):
        deprecated(
            "ZZOL_OLD_METRICS", "Use the current metric names in alerts and charts; see zzol_relay/compat/README.md."
        )
        metrics._samples, metrics._families = _OldSamples(), _with_old_names


class _OldSamples(Samples):
    def count(self, event: telemetry.TelemetryEvent) -> None:
        super().count(event)
        if isinstance(event, telemetry.HubUnsubscribed):
            self.add("zzol_hub_detached", 1, event.stream, event.reason if isinstance(event, HubDetached) else "left")
        elif isinstance(event, telemetry.HubRefused):
            self.add(_REFUSED_BY_STREAM, 1, event.stream if isinstance(event, HubRefusedInStream) else "", event.reason)


def _with_old_names(values: Values, histograms: Any) -> Iterator[Any]:
    exposed: Values = {}
    for (name, labels), value in values.items():
        if name in _COPIES:
            exposed[_COPIES[name], labels] = value
        if name not in ("zzol_hub_connections", "zzol_hub_refused"):
            exposed["zzol_hub_refused" if name == _REFUSED_BY_STREAM else name, labels] = value
    return families_of(exposed, histograms, _ALL)


class Watched(Protocol):
    """The interface that ``Metrics.attach`` required in early releases."""

    def observe(self, observer: telemetry.Observer) -> None:
        """Add an observer."""

    def gauges(self) -> Any:
        """Return the backlog (``by_status``, ``oldest_unpublished_age``, ``last_published_at``) or None. May raise."""

    def errors(self) -> Mapping[str, int]:
        """Return the numbers of suppressed errors, under the keys ``observer`` and ``hook``."""

    def tails(self) -> Sequence[Any]:
        """A ``SubscriptionState`` for each shard that is read."""


def attach(today: Callable[..., Metrics], metrics: Metrics, relay: Watched) -> Metrics:
    """Implement ``Metrics.attach`` for a ``Watched`` object that isn't a ``Relay``."""
    deprecated("Metrics.attach() with a Watched", "Pass the Relay.")
    return today(metrics, _AsRelay(relay))


class _AsRelay:
    def __init__(self, watched: Watched) -> None:
        self.observe, self.errors, self.subscriptions = watched.observe, watched.errors, watched.tails
        self._gauges = watched.gauges

    def health(self) -> Any:
        return SimpleNamespace(live=True)

    def failing(self) -> Mapping[str, Any]:
        return {}

    def paused(self) -> Sequence[Any]:
        return ()

    def gauges(self) -> Any:
        backlog = self._gauges()
        if backlog is None or isinstance(backlog, Backlog):
            return backlog
        return SimpleNamespace(
            by_status=backlog.by_status,
            oldest_unpublished_age=backlog.oldest_unpublished_age,
            last_published_at=backlog.last_published_at,
            # Placeholders for values that a Watched doesn't provide.
            scheduled_late=math.nan, unverified_age=math.nan, worker_beat_age=math.nan, undone_events=math.nan,
            data_loss=None, repaired=None, consumer_dead_letters={},
        )  # fmt: skip
