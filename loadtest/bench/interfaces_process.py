"""The application that ``bench interfaces`` measures. Each setup needs its own process, because tracers are global.

Usage: interfaces_process.py SETUP DATABASE_URL REDIS_URL

It reads commands from standard input, and prints ``done`` after each:

- ``start WORK NAME`` starts a relay. Unless the work is ``record``, it has a consumer with this name.
- ``run COUNT`` commits that many events, or waits until the consumer has handled that many more.
- ``stop`` stops the relay.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Protocol

from sqlalchemy import Engine, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from zzol_relay import InboundEvent, Relay, Stream

__all__ = ["CHANNELS", "DATA", "STREAMS", "channel_of"]

CHANNELS = 50
DATA = {"note": "x" * 60}
STREAMS = (Stream(name="job", groups=True), Stream(name="room"))
_INSERT = text("INSERT INTO bench_effect (n) VALUES (1)")

_handled = threading.Semaphore(0)


def channel_of(stream: str, setup: str, number: int) -> str:
    """Return the channel of a setup's event with this number."""
    return f"{stream}:{'방' if setup == 'korean' else 'r'}{number % CHANNELS}"


class _Application(Protocol):
    def running(self, work: str, name: str) -> AbstractContextManager[object]:
        """Run a relay for the work."""

    def commit_each(self, channels: Sequence[str]) -> None:
        """For each channel, commit a transaction with one row and one event."""


def _declare(relay: Any, work: str, name: str, handler: Callable[..., Any], *, is_async: bool = False) -> None:
    """Declare the work's consumer, if any. ``handler`` inserts the row, and also serves as ``on_success``."""

    def function(event: InboundEvent) -> None:
        if work == "call":
            _handled.release()

    async def async_function(event: InboundEvent) -> None:
        function(event)

    if work == "consume":
        relay.consumer(name, stream="job", start="end")(handler)
    elif work != "record":
        declare = relay.task(name, stream="job", start="end", on_success=handler if work == "success" else None)
        declare(async_function if is_async else function)


def _handle(session: Session, *event_and_result: object) -> None:
    session.execute(_INSERT)
    _handled.release()


class _SqlAlchemy:
    def __init__(self, engine: Engine, redis_url: str) -> None:
        self._engine = engine
        self._redis_url = redis_url

    def running(self, work: str, name: str) -> Relay:
        self._relay = Relay(self._engine, STREAMS, redis_url=self._redis_url, worker=False)
        _declare(self._relay, work, name, _handle)
        return self._relay

    def commit_each(self, channels: Sequence[str]) -> None:
        for channel in channels:
            with Session(self._engine) as session, session.begin():
                session.execute(_INSERT)
                self._relay.record(session, channel, "moved", DATA)


class _Async:
    def __init__(self, database_url: str, redis_url: str) -> None:
        self._engine = create_async_engine(make_url(database_url).set(drivername="mysql+asyncmy"))
        self._redis_url = redis_url
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="application", daemon=True).start()

    @contextmanager
    def running(self, work: str, name: str) -> Iterator[None]:
        async def handle(session: AsyncSession, *event_and_result: object) -> None:
            await session.execute(_INSERT)
            _handled.release()

        self._relay = Relay(self._engine, STREAMS, redis_url=self._redis_url, worker=False)
        _declare(self._relay, work, name, handle, is_async=True)
        self._run(self._relay.__aenter__())
        yield
        self._run(self._relay.__aexit__(None, None, None))

    def commit_each(self, channels: Sequence[str]) -> None:
        async def commit_each() -> None:
            for channel in channels:
                async with AsyncSession(self._engine) as session, session.begin():
                    await session.execute(_INSERT)
                    await self._relay.arecord(session, channel, "moved", DATA)

        self._run(commit_each())

    def _run(self, coroutine: Coroutine[Any, Any, object]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


class _Flask:
    def __init__(self, database_url: str, redis_url: str) -> None:
        self._config = {"SQLALCHEMY_DATABASE_URI": database_url, "ZZOL_REDIS_URL": redis_url}

    @contextmanager
    def running(self, work: str, name: str) -> Iterator[None]:
        # Import lazily, here and below, because a larger heap makes garbage collection more expensive.
        from flask import Flask
        from flask_sqlalchemy import SQLAlchemy

        from zzol_relay.flask import FlaskRelay

        self._app = Flask(name)
        self._app.config.update(self._config)
        self._db = SQLAlchemy(self._app)
        self._relay = FlaskRelay(self._db, STREAMS, worker=False)
        self._relay.init_app(self._app)
        _declare(self._relay, work, name, _handle)
        self._relay.start()
        yield
        self._relay.current.stop()

    def commit_each(self, channels: Sequence[str]) -> None:
        for channel in channels:
            with self._app.app_context():
                self._db.session.execute(_INSERT)
                self._relay.record(self._db.session, channel, "moved", DATA)
                self._db.session.commit()


class _Django:
    def __init__(self, database_url: str, redis_url: str) -> None:
        self._database_url = database_url
        self._outbox = {"streams": STREAMS, "redis_url": redis_url, "worker": False}

    @contextmanager
    def running(self, work: str, name: str) -> Iterator[None]:
        from loadtest.harness.django_setup import database_entry, using_django

        def handle(*event_and_result: object) -> None:
            self._insert()
            _handled.release()

        with using_django({"default": database_entry(self._database_url)}, ZZOL_RELAY=self._outbox), ExitStack() as run:
            import zzol_relay.django
            from zzol_relay.django.management.commands.zzol_consumers import Command

            # Without consumers, the first event starts the relay.
            if work != "record":
                _declare(zzol_relay.django, work, name, handle)
                run.enter_context(Command().make_relays(["default"], {"names": [name]})[0])
            yield

    def commit_each(self, channels: Sequence[str]) -> None:
        from django.db import transaction

        from zzol_relay.django import record

        for channel in channels:
            with transaction.atomic():
                self._insert()
                record(channel, "moved", DATA)

    def _insert(self) -> None:
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute(_INSERT.text)


def _start_sentry() -> None:
    import sentry_sdk

    class Nowhere(sentry_sdk.Transport):
        def capture_envelope(self, envelope: object) -> None:
            pass

    sentry_sdk.init(dsn="", transport=Nowhere(), spotlight=False)


def _start_opentelemetry(engine: Engine) -> None:
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
    from opentelemetry.sdk.trace import TracerProvider

    # The instrumentation declares no support for SQLAlchemy 2.1, but works with it.
    SQLAlchemyInstrumentor().instrument(engine=engine, tracer_provider=TracerProvider(), skip_dep_check=True)


def _application(setup: str, database_url: str, redis_url: str) -> _Application:
    if setup == "asyncmy":
        return _Async(database_url, redis_url)
    if setup == "flask":
        return _Flask(database_url, redis_url)
    if setup == "django":
        return _Django(database_url, redis_url)
    engine = create_engine(database_url, pool_pre_ping=setup == "ping")
    if setup == "sentry":
        _start_sentry()
    if setup == "opentelemetry":
        _start_opentelemetry(engine)
    return _SqlAlchemy(engine, redis_url)


def _main(setup: str, database_url: str, redis_url: str) -> None:
    application = _application(setup, database_url, redis_url)
    running = ExitStack()
    work = ""
    for line in sys.stdin:
        match line.split():
            case ["start", work, name]:
                running.enter_context(application.running(work, name))
            case ["run", count] if work == "record":
                application.commit_each([channel_of("room", setup, number) for number in range(int(count))])
            case ["run", count]:
                for _ in range(int(count)):
                    _handled.acquire()
            case ["stop"]:
                running.close()
        print("done", flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
