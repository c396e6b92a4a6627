"""Interrupt a job at one of its *requests*: a relay database transaction or a Redis pipeline.

A job that will be frozen runs on its own thread, but never at the same time as the schedule's thread.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pymysql
import redis
from sqlalchemy.exc import OperationalError

from loadtest.schedules.clock import Clock
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.redis.connections import sync_client
from zzol_relay.consumers.failures.unfinished_calls import UnfinishedReplays

_HANG_TIMEOUT_SECONDS = 60.0


class Killed(SystemExit):
    """Aborts a killed process's job. It extends ``SystemExit`` so that neither the relay nor asyncio swallows it."""


class Trap:
    """A failpoint that triggers at the request with this number, counted from 1."""

    def __init__(self, request: int) -> None:
        self._left = request

    def before_request(self) -> None:
        self._left -= 1

    @property
    def loses_reply(self) -> bool:
        return False


class LostReply(Trap):
    @property
    def loses_reply(self) -> bool:
        return self._left == 0


class FrozenJob(Trap):
    """Runs ``job`` until just before the given request, then sets ``is_frozen`` unless the job finished first."""

    def __init__(self, job: Callable[[], None], request: int) -> None:
        super().__init__(request)
        self.is_frozen = False
        self._is_killed = False
        self._may_go_on = threading.Event()
        self._stops: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
        threading.Thread(target=self._run, args=(job,), name="frozen-job", daemon=True).start()
        self._wait_until_it_stops()

    def thaw(self) -> None:
        self.is_frozen = False
        self._may_go_on.set()
        self._wait_until_it_stops()

    def kill(self) -> None:
        self._is_killed = True
        self.thaw()

    def before_request(self) -> None:
        super().before_request()
        if self._left == 0:
            self.is_frozen = True
            self._stops.put(None)
            self._may_go_on.wait()
        if self._is_killed:
            raise Killed

    def _run(self, job: Callable[[], None]) -> None:
        _current.is_of_schedule = True
        failure = None
        try:
            with armed(self):
                job()
        except Killed:
            pass
        except Exception as error:
            failure = error
        self._stops.put(failure)

    def _wait_until_it_stops(self) -> None:
        failure = self._stops.get(timeout=_HANG_TIMEOUT_SECONDS)
        if failure is not None:
            raise failure


class FrozenReplay(FrozenJob):
    """Counts replays instead of requests, and freezes inside the transaction that holds the dead letter's lock."""

    def before_request(self) -> None:
        if self._is_killed:
            raise Killed

    def in_replay(self) -> None:
        super().before_request()

    def _run(self, job: Callable[[], None]) -> None:
        _current.replay_trap = self
        super()._run(job)


class _OfThread(threading.local):
    is_of_schedule = False
    """Only such threads advance the clock. The patches also catch any other relay in this process."""
    trap: Trap | None = None
    replay_trap: FrozenReplay | None = None


_current = _OfThread()


@contextmanager
def armed(trap: Trap | None) -> Iterator[None]:
    """Arm the trap for the requests of this thread."""
    before = _current.trap
    _current.trap = trap
    try:
        yield
    finally:
        _current.trap = before


@contextmanager
def request(clock: Clock) -> Iterator[bool]:
    """Treat the block as one request, and yield whether its reply should be dropped."""
    trap = _current.trap
    if trap is not None:
        trap.before_request()
    if _current.is_of_schedule:
        clock.tick()
    # Disarm the trap during the request: a job frozen inside a transaction would keep its locks and block later steps.
    with armed(None):
        yield trap is not None and trap.loses_reply


@contextmanager
def at_each_request(clock: Clock) -> Iterator[None]:
    """Patch every relay's database and Redis calls so that traps can intercept them."""
    transact = Database._transact
    run_pipeline = sync_client._run_pipeline

    def ask_database(*args: Any, **kwargs: Any) -> Any:
        with request(clock) as loses_reply:
            result = transact(*args, **kwargs)
        if loses_reply:
            lost = pymysql.OperationalError(2013, "Lost connection to MySQL server during query")
            raise OperationalError(None, None, lost, connection_invalidated=True)
        return result

    def ask_redis(connection: Any, commands: Any) -> list[Any]:
        with request(clock) as loses_reply:
            replies = run_pipeline(connection, commands)
        if loses_reply:
            connection.disconnect()
            return [redis.ConnectionError("Connection closed by server.")] * len(replies)
        return replies

    def begin_replay(*args: Any, **kwargs: Any) -> None:
        """Replace the crash-counting marker, which would block waiting for the event loop on this same thread."""
        if _current.replay_trap is not None:
            _current.replay_trap.in_replay()

    with (
        mock.patch.object(_current, "is_of_schedule", new=True),
        mock.patch.object(UnfinishedReplays, "begin", begin_replay),
        mock.patch.object(Database, "_transact", ask_database),
        mock.patch.object(sync_client, "_run_pipeline", ask_redis),
    ):
        yield
