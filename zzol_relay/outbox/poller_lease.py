"""Decides which process runs the poller. The others stand by."""

from __future__ import annotations

import time
from collections.abc import Callable

from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import Observer
from zzol_relay.database.claims import ClaimStore
from zzol_relay.database.maintenance import MaintenanceStore
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.outbox.maintenance import recover_claims
from zzol_relay.settings import Settings

__all__ = ["PollerLease"]

_log = get_logger("zzol_relay.worker")
_DUTY = "poller"


class PollerLease:
    """A lease on the duty "poller", for the process with the id ``holder``.

    It only saves work. Two pollers at the same time also publish each event once and in order.
    """

    def __init__(
        self,
        upkeep: MaintenanceStore,
        claims: ClaimStore,
        circuit: CircuitBreaker,
        settings: Settings,
        holder: bytes,
        observe: Observer,
        on_start: Callable[[], None],
    ) -> None:
        """``on_start`` is called when this process may begin to poll."""
        self._upkeep = upkeep
        self._claims = claims
        self._circuit = circuit
        self._settings = settings
        self._holder = holder
        self._observe = observe
        self._on_start = on_start
        self._until = 0.0

    @property
    def held(self) -> bool:
        """Whether this process should poll."""
        return time.monotonic() < self._until

    def run_once(self) -> None:
        """Renew the lease, or take it if nobody has it. Call this several times per lease."""
        if self._circuit.is_open:
            # Another process may still reach Redis.
            self.release()
            return
        held, started = self.held, time.monotonic()
        before = self._upkeep.take_duty(_DUTY, self._holder, self._settings.poller_lease)
        if before not in (None, b"", self._holder):
            _log.warning("the process that ran the poller died or hung; this one takes over")
            recover_claims(self._claims, self._settings, self._observe, before)
        # Only now: behind the old claims, the poller could do nothing but postpone events.
        self._until = 0.0 if before is None else started + self._settings.poller_lease
        if before is not None and not held:
            self._on_start()

    def release(self) -> None:
        """Let another process poll at once."""
        if self._until:
            self._until = 0.0
            self._upkeep.finish_duty(_DUTY, self._holder)
