"""Measure how faults slow down publishing a backlog, and how long new events wait behind that backlog."""

from __future__ import annotations

import dataclasses
import functools
import threading
import time
import uuid
from collections.abc import Callable

from msgspec.structs import replace
from sqlalchemy import text
from sqlalchemy.orm import Session

from loadtest.bench.outbox_rows import Rows
from loadtest.harness.servers import Services
from zzol_relay import Event, Relay, Settings, Stream, TelemetryEvent
from zzol_relay.telemetry import Claimed, Published

__all__ = ["VARIANTS", "DisturbedDrains"]

_CHANNELS = 50
_TIMEOUT_SECONDS = 600
VARIANTS = {
    "long_channels": f"the relay, with all rows in {_CHANNELS} channels",
    "stall": "the same, and Redis freezes for longer than redis_timeout; without that time",
    "retry": "the same, and the first row of each channel has a backoff of 0.5 s; without that time",
    "new_events": "the same, and with each batch an event becomes due in a new channel",
}


class DisturbedDrains:
    """The fault variants of ``bench drain``. Each calls ``prepare`` to fill the outbox, and returns rows per second."""

    def __init__(self, services: Services, settings: Settings, rows: Rows, prepare: Callable[[Rows], None]) -> None:
        self._services = services
        self._settings = replace(settings, mode="polling")
        self._rows = dataclasses.replace(rows, channels=_CHANNELS, each=rows.count // _CHANNELS)
        self._prepare = prepare
        self.longest_waits: list[float] = []
        """The longest time that a new event waited, in seconds, for each round of ``new_events``."""

    def variants(self) -> dict[str, Callable[[], float]]:
        drains = (self._drain, self._with_stall, self._with_retry, self._with_new_events)
        return {name: functools.partial(self._rate, drain) for name, drain in zip(VARIANTS, drains, strict=True)}

    def _rate(self, drain: Callable[[Relay], float]) -> float:
        self._prepare(self._rows)
        streams = [Stream(name="room", shards=self._rows.shards)]
        with Relay(self._services.engine, streams, settings=self._settings, worker=False) as relay:
            return self._rows.count / drain(relay)

    def _drain(self, relay: Relay) -> float:
        unpublished = text("SELECT 1 FROM zzol_outbox_event WHERE status IN ('PENDING', 'IN_PROGRESS') LIMIT 1")
        started = time.perf_counter()
        while time.perf_counter() < started + _TIMEOUT_SECONDS:
            relay.run_once()
            with self._services.engine.connect() as connection:
                if connection.execute(unpublished).first() is None:
                    return time.perf_counter() - started
            time.sleep(0.01)
        raise RuntimeError(f"the backlog is not published after {_TIMEOUT_SECONDS} s")

    def _with_stall(self, relay: Relay) -> float:
        seconds = self._settings.redis_timeout + 1
        thaw = threading.Timer(seconds, self._services.redis.resume)

        def freeze_once(fact: TelemetryEvent) -> None:
            if isinstance(fact, Claimed) and thaw.ident is None:
                self._services.redis.pause()
                thaw.start()

        relay.observe(freeze_once)
        return self._drain(relay) - seconds

    def _with_retry(self, relay: Relay) -> float:
        first_rows = text("SELECT id FROM zzol_outbox_event WHERE sequence = 1")
        back_off = text(
            "UPDATE zzol_outbox_event SET retry_count = 1, due_at = UTC_TIMESTAMP(6) + INTERVAL 0.5 SECOND"
            " WHERE id IN :ids"
        )
        with self._services.engine.begin() as connection:
            ids = tuple(connection.scalars(first_rows))
            due_at = time.perf_counter() + 0.5
            connection.execute(back_off, {"ids": ids})
        self._drain(relay)
        return time.perf_counter() - due_at

    def _with_new_events(self, relay: Relay) -> float:
        recorded_at: dict[uuid.UUID, float] = {}
        waits: list[float] = []
        batches = max(1, self._rows.count // self._settings.batch_rows)

        def observe(fact: TelemetryEvent) -> None:
            if isinstance(fact, Claimed) and len(recorded_at) < batches:
                event_id = uuid.uuid4()
                with Session(self._services.engine) as session, session.begin():
                    relay.record_all(session, [Event(f"room:{event_id}", "turn.ended", event_id=event_id)])
                recorded_at[event_id] = time.perf_counter()
            elif isinstance(fact, Published):
                waits.extend(time.perf_counter() - recorded_at[id_] for id_ in fact.event_ids if id_ in recorded_at)

        relay.observe(observe)
        seconds = self._drain(relay)
        self.longest_waits.append(max(waits))
        return seconds
