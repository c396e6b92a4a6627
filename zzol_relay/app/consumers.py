"""Declares, starts and stops the consumers of a relay."""

from __future__ import annotations

import asyncio
import threading

from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.execution import Execution
from zzol_relay.consumers.lanes import Lanes
from zzol_relay.consumers.runner import ConsumerRunner
from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.pauses import KnownPauses
from zzol_relay.core.telemetry import Observer
from zzol_relay.database.connection import Database, connector
from zzol_relay.database.dead_letter_queue import DeadLetterQueue
from zzol_relay.database.failed_attempts import FailedAttempts
from zzol_relay.database.inbox import Inbox
from zzol_relay.database.instances import Failing
from zzol_relay.operations.process_health import LivenessTracker
from zzol_relay.settings import Settings
from zzol_relay.streams.consumer_group import Group
from zzol_relay.streams.keys import stream_keys

__all__ = ["Consumers"]

_ROUND = 2.0
"""A consumer that has nothing to read reports after this many seconds that it is alive."""


class Consumers:
    """The consumers of one relay. They run on the application's event loop, or on their own if it has none."""

    def __init__(
        self,
        engine: Engine | AsyncEngine | str,
        database: Database,
        settings: Settings,
        observe: Observer,
        liveness: LivenessTracker,
        pauses: KnownPauses,
    ) -> None:
        self._engine = engine
        self._database = database
        self._settings = settings
        self._observe = observe
        self._liveness = liveness
        self._pauses = pauses
        self.declared: dict[str, Consumer] = {}
        self._running: list[ConsumerRunner] = []
        self._own_engine: Engine | None = None
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._started = False

    def declare(self, consumer: Consumer) -> None:
        """Add a consumer. Raises ``ConfigurationError`` if its name is taken or the relay has started."""
        if self._started:
            raise ConfigurationError(f"consumer {consumer.name!r}: declare it before the relay starts")
        if consumer.name in self.declared:
            raise ConfigurationError(f"consumer {consumer.name!r} is declared twice")
        if consumer.is_async and isinstance(self._engine, str):
            raise ConfigurationError(
                f"consumer {consumer.name!r}: an async def handler needs an AsyncEngine; this relay was given a URL"
            )
        if not isinstance(self._engine, str):
            # Raises now, and not only at the start, if the handler does not fit the engine.
            self._make_runner(consumer, self._engine)
        self.declared[consumer.name] = consumer

    def failing(self) -> dict[str, Failing]:
        found = {runner.name: runner.failing() for runner in list(self._running)}
        return {name: failing for name, failing in found.items() if failing is not None}

    async def start(self) -> None:
        self._started = True
        engine = self._engine
        if isinstance(engine, str) and self.declared:
            url = self._database.url
            engine = self._own_engine = create_engine(
                url,
                creator=connector(create_engine(url), self._settings.database_timeout),
                pool_size=len(self.declared) * self._settings.consumer_concurrency,
                pool_pre_ping=True,
            )
        for consumer in self.declared.values():
            assert not isinstance(engine, str)
            runner = self._make_runner(consumer, engine)
            self._liveness.expect(runner.loops, _ROUND + self._settings.liveness_grace)
            runner.start()
            self._running.append(runner)

    async def stop(self, deadline: float) -> None:
        """Finish what the handlers are doing, until ``deadline`` (``time.monotonic()``)."""
        running, self._running = self._running, []
        await asyncio.gather(*(runner.stop(deadline) for runner in running))
        if self._own_engine is not None:
            self._own_engine.dispose()

    def start_thread(self) -> None:
        """Run all consumers on an event loop in a new thread. Raises ``ConfigurationError`` for async handlers."""
        self._started = True
        if not self.declared:
            return
        for consumer in self.declared.values():
            if consumer.is_async:
                raise ConfigurationError(
                    f"consumer {consumer.name!r} is async def: start the relay with 'async with', on its engine's loop"
                )
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="zzol-relay-consumers", daemon=True)
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.start(), self._loop).result()

    def stop_thread(self, deadline: float) -> None:
        thread, loop = self._thread, self._loop
        if thread is None or loop is None:
            return
        self._thread = None
        asyncio.run_coroutine_threadsafe(self.stop(deadline), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()

    def _make_runner(self, consumer: Consumer, engine: Engine | AsyncEngine) -> ConsumerRunner:
        settings, stream = self._settings, consumer.stream
        lanes = Lanes(
            capacity=settings.consumer_capacity,
            # Even if each transaction hangs in a full lane, there is room for one more.
            depth=min(
                settings.consumer_channel_capacity,
                max(1, settings.consumer_capacity // (settings.consumer_concurrency + 1)),
            ),
            batch=settings.consumer_batch,
            patience=settings.consumer_gap_wait,
            suspect=min(3, settings.max_attempts + 1),
        )
        inbox = Inbox(self._database.tables, consumer.name, blocks=consumer.on_dead_letter == "block")
        dead = DeadLetterQueue(self._database, settings)
        failures = FailedAttempts(self._database)
        execution = Execution(consumer, engine, lanes, inbox, dead, failures, settings)
        start = "0" if consumer.start == "begin" else "$"
        groups = [
            Group(settings, key, consumer.name, start)
            for key in stream_keys(settings.key_prefix, stream.name, stream.shards)
        ]
        return ConsumerRunner(consumer, groups, lanes, execution, failures, self._pauses, settings, self._observe)
