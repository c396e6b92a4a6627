"""The faults that only a checkout has, and how long the recovery from a fault takes."""

from __future__ import annotations

import time
from collections.abc import Sequence

from sqlalchemy import Engine

from loadtest.harness.outbox import wait_until_published
from loadtest.harness.proxy import TcpProxy
from zzol_relay.loadtest import faults
from zzol_relay.loadtest.faults import Fault, Killable, Occurrence, Targets

__all__ = ["FAULTS", "FaultRunner", "parse_fault", "recovered_after"]

FAULTS: faults.Kinds = {
    **faults.FAULTS,
    "silence-mysql": (5.0, "the database seems to hang: connections work, but every reply is lost"),
    "kill-worker": (1.0, "the worker and the writer of results are killed, and started when the time is over"),
}


def parse_fault(text: str) -> Fault:
    """One of ``FAULTS``. Raises ``PlanError``."""
    return faults.parse_fault(text, FAULTS)


class FaultRunner(faults.FaultRunner):
    """Injects faults.

    ``proxy`` leads to the database. With an ``engine``, it measures how soon the outbox is empty again.
    """

    def __init__(
        self,
        targets: Targets,
        planned: Sequence[Fault],
        began: float,
        seed: int,
        engine: Engine | None = None,
        *,
        proxy: TcpProxy | None,
    ) -> None:
        super().__init__(targets, planned, began, seed)
        self._engine, self._proxy = engine, proxy

    def _after(self, occurrence: Occurrence) -> None:
        if self._engine is not None and wait_until_published(self._engine, 30.0):
            occurrence.drained_in = time.time() - occurrence.over

    def _do(self, fault: Fault, killed: Sequence[Killable]) -> None:
        if fault.kind != "silence-mysql":
            super()._do(fault, killed)
            return
        assert self._proxy is not None
        # Connections that were opened meanwhile stay silent afterwards. This happens behind a load balancer that has
        # lost a server.
        self._proxy.drop_replies(close=False)
        time.sleep(fault.seconds)
        self._proxy.heal()


def recovered_after(occurrence: Occurrence, done: Sequence[float], failed: Sequence[float]) -> float | None:
    """Seconds from the end of a fault until inputs worked again, and none failed for half a second. None means never.

    ``done`` and ``failed`` are the times of inputs in Unix seconds.
    """
    bad = sorted(at for at in failed if at >= occurrence.over)
    for at in sorted(at for at in done if at >= occurrence.over):
        if not any(at <= one <= at + 0.5 for one in bad):
            return at - occurrence.over
    return None
