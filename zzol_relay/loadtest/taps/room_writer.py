"""Simulate a backend by running transactions that record events in the players' rooms.

The writer never uses Redis or declares a stream to the deployment. Starting a relay here with a different retention
period or a different Redis would change the deployment for its real users.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
import time
from collections.abc import Mapping
from typing import Literal, Self

import msgspec
import orjson
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import format_error, is_outage
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import RelayError
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.sql.backlog import waiting_events
from zzol_relay.loadtest.sql.calls import RecordCall
from zzol_relay.loadtest.tally import Sent

_TYPE = "loadtest"
_THREADS = 8
_ROLL_BACK_EVERY = 20


class _RollBackError(Exception):
    pass


class RoomWriter:
    """Records events at the planned rate.

    Each room is written by only one thread, so its events have a well-defined order. Database errors are counted in
    those threads, but propagate from ``__enter__`` and ``record``.
    """

    def __init__(self, plan: LoadPlan, settings: Settings) -> None:
        self.sent: Mapping[int, Sent] = {room: Sent() for room in range(plan.total_rooms)}
        self.plan = plan
        self.joined_rooms = set(range(plan.initial_rooms))
        """Only these rooms get events, because players aren't expected to receive events from before they joined."""
        self._busy_rooms: set[int] = set()
        """The rooms with a transaction in progress."""
        self._settings = msgspec.structs.replace(settings, mode="polling", database_pool=_THREADS)
        self._database = Database(settings.database_url, self._settings)
        self._call = RecordCall(self._database)
        self._relay: Relay | None = None
        self._meter, self._lock = Meter(), threading.Lock()
        self._until_rollback = _ROLL_BACK_EVERY
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> Self:
        try:
            if not self._call.works(self.plan.channel(0)):
                self._relay = self._relay_without_redis()
        except BaseException:
            self._database.engine.dispose()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()
        for thread in self._threads:
            thread.join(2.0)
        if self._relay:
            self._relay.stop()
        self._database.engine.dispose()

    @property
    def uses_procedure(self) -> bool:
        return self._relay is None

    @property
    def running(self) -> bool:
        return any(thread.is_alive() for thread in self._threads)

    def start(self, began: float) -> None:
        self._meter.load_began = began
        count = min(_THREADS, self.plan.rooms)
        for number in range(count):
            self._threads.append(threading.Thread(target=self._run, args=(number, count, began), daemon=True))
            self._threads[-1].start()

    def stop(self) -> None:
        """Stop starting new transactions."""
        self._stopping.set()

    def stop_in(self, room: int) -> bool:
        """Stop starting transactions in this room. Return whether its last transaction has ended."""
        with self._lock:
            self.joined_rooms.discard(room)
            return room not in self._busy_rooms

    def take(self) -> Meter:
        with self._lock:
            return self._meter.take()

    def waiting(self) -> dict[str, int] | Literal["away", "refused"]:
        """Return the number of unpublished events per channel, or the reason the outbox couldn't be read.

        "away" means that the database is unavailable. "refused" means that it rejected the query, for example because
        the user may only call procedures.
        """
        try:
            return waiting_events(self._database, self.plan.prefix)
        except (SQLAlchemyError, RelayError) as error:
            return "away" if is_outage(error) else "refused"

    def mark_uncertain(self, waiting: Mapping[str, int]) -> None:
        """Mark the events still in the outbox as uncertain, so that they aren't counted as lost."""
        for room, sent in self.sent.items():
            if count := waiting.get(self.plan.channel(room)):
                del sent.acknowledged[-count:]

    def record(self, channel: str, data: object, *, commit: bool = True) -> None:
        engine = self._database.engine
        with contextlib.suppress(_RollBackError), self._relay.begin(engine) if self._relay else engine.begin() as open_:
            if self._relay:
                self._relay.record(open_, channel, _TYPE, data)
            else:
                self._call(open_, channel, _TYPE, orjson.dumps(data).decode())
            if not commit:
                raise _RollBackError

    def _relay_without_redis(self) -> Relay:
        name, shards = self.plan.stream, LayoutStore(self._database).shards()
        if name not in shards:
            raise PlanError(
                f"the database {self._database.url} has no stream {name!r} (it has: {', '.join(shards) or 'none'})."
                " Check --stream, and that the target uses this database. To test without it, pass --transactions 0."
            )
        stream = Stream(name=name, shards=shards[name])
        return Relay(self._settings.database_url, [stream], settings=self._settings, worker=False)

    def _run(self, first: int, step: int, began: float) -> None:
        plan = self.plan
        # Rooms that aren't playing skip their slots, so the planned rate is reached at the peak.
        peak_share = plan.rooms / plan.total_rooms
        interval = peak_share * step / plan.transactions
        due, end = began + first / plan.transactions, began + plan.duration
        for room in itertools.cycle(range(first, plan.total_rooms, step)):
            if due >= end or self._stopping.wait(max(0.0, due - time.monotonic())):
                return
            if self._mark_busy(room):
                self._transact(room, commit=not self._is_rollback_due())
                self._busy_rooms.discard(room)
            # After a delay, shift the schedule instead of catching up in a burst.
            due = max(due + interval, time.monotonic() - interval)

    def _mark_busy(self, room: int) -> bool:
        """Mark the room as busy if it still gets events, and return whether it does."""
        with self._lock:
            if room not in self.joined_rooms:
                return False
            self._busy_rooms.add(room)
            return True

    def _is_rollback_due(self) -> bool:
        """Count a transaction across all threads, and return whether it should roll back."""
        with self._lock:
            self._until_rollback -= 1
            if self._until_rollback:
                return False
            # Vary the interval. The rooms take turns, so a fixed one could hit the same room every time.
            self._until_rollback = _ROLL_BACK_EVERY + random.randint(-5, 5)
            return True

    def _transact(self, room: int, *, commit: bool) -> None:
        plan, sent, now = self.plan, self.sent[room], time.monotonic()
        number = sent.begin(now)
        if not commit:
            sent.refused.append(number)
        try:
            self.record(plan.channel(room), plan.message(plan.publishers, number, now), commit=commit)
        except (SQLAlchemyError, RelayError, OSError) as error:
            with self._lock:
                self._meter.count_outcome("failed", now)
                self._meter.count_outcome("errors", now)
                self._meter.record_error(f"transaction: {format_error(error)}")
            return
        with self._lock:
            self._meter.count_outcome("committed" if commit else "rolled_back", now)
            if commit:
                sent.acknowledged.append(number)
                self._meter.record_latency("commit", now, time.monotonic())
