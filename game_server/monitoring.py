"""Serves the probes and ``/metrics``: the relay's own metrics, and some about the game."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

from game_server.server import GameServer
from zzol_relay import ConfigurationError, Relay
from zzol_relay.metrics import Metrics
from zzol_relay.probes import serve_probes

__all__ = ["game_metrics", "probes"]

_log = logging.getLogger("game_server")


@contextlib.contextmanager
def probes(relay: Relay, host: str, port: int | None) -> Iterator[None]:
    """Serve ``/live``, ``/ready``, ``/status`` and ``/metrics`` at this port. Does nothing without a port."""
    if port is None:
        yield
        return
    with contextlib.ExitStack() as stack:
        try:
            stack.callback(Metrics().attach(relay).close)
        except ConfigurationError as error:
            _log.warning("/metrics is not served: %s", error)
        stack.enter_context(serve_probes(relay, port, host))
        yield


class _GameCollector:
    """Asked by prometheus-client at each scrape, in a thread of its own."""

    def __init__(self, server: GameServer) -> None:
        self._server = server

    def collect(self) -> Iterator[Any]:
        from prometheus_client.core import GaugeMetricFamily

        server = self._server
        for name, help, value in (
            ("game_connections", "Clients of this process, in rooms or not.", len(server.hub)),
            ("game_rooms", "Rooms in the shards that this process holds.", len(server.rooms)),
            ("game_races", "Rooms to which this process sends live frames.", len(server.races)),
            ("game_loop_failures", "Failures of background tasks. Alert when it rises.", server.task_failures),
        ):
            yield GaugeMetricFamily(name, help, value=value)


@contextlib.contextmanager
def game_metrics(server: GameServer) -> Iterator[None]:
    """Add the game's metrics to ``/metrics``. Does nothing if prometheus-client is not installed."""
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        yield
        return
    collector: Any = _GameCollector(server)
    REGISTRY.register(collector)
    try:
        yield
    finally:
        REGISTRY.unregister(collector)
