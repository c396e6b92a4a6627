"""One adapter for each kind of job. It runs a worker whose job ``billing`` calls the test's ``Service``."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any

from anyio.from_thread import start_blocking_portal
from django.db import connection
from django.test.utils import setup_test_environment, teardown_test_environment
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import tests.django.conftest  # noqa: F401 - a process can set up Django only once, so use the same project
from loadtest.harness.django_setup import database_entry, using_django
from tests.consumers.contract.service import Callback, Service
from tests.support.backend import SECRET, Backend
from zzol_relay import Relay, Settings, Stream, django
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.commands.zzol_consumers import Command
from zzol_relay.flask import FlaskRelay

URL_KEY = "made-up-7f3a9c2e41d8"
"""A secret in the path of a URL, as chat services use them."""


@dataclasses.dataclass(frozen=True)
class Worker:
    """All that a worker needs. ``options`` are those of the job's declaration."""

    engine: Engine
    stream: Stream
    settings: dict[str, Any]
    service: Service
    options: dict[str, Any]

    def relay(self, engine: Any, **settings: Any) -> Relay:
        return Relay(engine, [self.stream], settings=Settings.load({}, **self.settings | settings), worker=False)

    def declare(self, decorator: Any, function: Any, adapt: Callable[[Callback], Any]) -> None:
        options = {name: adapt(each) if isinstance(each, Callback) else each for name, each in self.options.items()}
        decorator("billing", stream="orders", **options)(function)


@dataclasses.dataclass(frozen=True)
class Kind:
    name: str
    run: Callable[[Worker], AbstractContextManager[None]]


def _declare_def(worker: Worker, relay: Relay | FlaskRelay, decorator: str) -> None:
    def consumer(session, event):
        worker.service.call(event.key)

    def task(event):
        worker.service.call(event.key)

    function = task if decorator == "task" else consumer
    worker.declare(getattr(relay, decorator), function, _with_session)


def _with_session(callback: Callback) -> Any:
    return lambda session, event, outcome: callback.run(lambda sql: session.execute(text(sql)), event)


@contextmanager
def _def(decorator: str, worker: Worker) -> Iterator[None]:
    relay = worker.relay(worker.engine)
    _declare_def(worker, relay, decorator)
    with relay:
        yield


@contextmanager
def _async_def(decorator: str, worker: Worker) -> Iterator[None]:
    async def consumer(session, event):
        await worker.service.call_async(event.key)

    async def task(event):
        await worker.service.call_async(event.key)

    def adapt(callback):
        async def run(session, event, outcome):
            await session.run_sync(_with_session(callback), event, outcome)

        return run

    engine = create_async_engine(worker.engine.url.set(drivername="mysql+asyncmy"))
    relay = worker.relay(engine)
    worker.declare(getattr(relay, decorator), task if decorator == "task" else consumer, adapt)
    with start_blocking_portal() as loop:
        try:
            with loop.wrap_async_context_manager(relay):
                yield
        finally:
            loop.call(engine.dispose)


@contextmanager
def _webhook(worker: Worker) -> Iterator[None]:
    """The backend responds with 500 if the service raises an exception, and otherwise with its answer or 200."""

    def respond(events):
        try:
            answers = [worker.service.call(event["channel"].removeprefix("orders:")) for event in events]
        except Exception:
            return 500
        return next(filter(None, answers), 200)

    options = dict(worker.options)
    # A webhook takes these from the relay's settings. With one event in each request, a request is like a call.
    settings = {"consumer_batch": 1, "consumer_concurrency": options.pop("concurrency", 4)}
    settings |= {name: options.pop(name) for name in ("max_attempts", "retry_delay")}
    relay = worker.relay(worker.engine, retry_delay_max=settings["retry_delay"], **settings)
    with closing(Backend(respond).start()) as backend:
        relay.webhook("billing", stream="orders", url=f"{backend.url}/{URL_KEY}", secret=SECRET, **options)
        with relay:
            yield


@contextmanager
def _django_project(decorator: str, worker: Worker, **database: Any) -> Iterator[None]:
    def function(event):
        worker.service.call(event.key)

    def execute(sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)

    def adapt(callback):
        return lambda event, outcome: callback.run(execute, event)

    streams = {"orders": {"groups": True, "shards": worker.stream.shards}}
    setting = worker.settings | {"streams": streams, "worker": False}
    with using_django({"default": database_entry(worker.engine.url) | database}, ZZOL_RELAY=setting):
        try:
            worker.declare(getattr(django, decorator), function, adapt)
            yield
        finally:
            declared.clear()


@contextmanager
def _django(decorator: str, worker: Worker) -> Iterator[None]:
    with _django_project(decorator, worker):
        (relay,) = Command().make_relays(["default"], {"names": []})
        with relay:
            yield


@contextmanager
def _django_test(decorator: str, worker: Worker) -> Iterator[None]:
    """No worker runs. The test calls Django's ``run_consumers()``."""
    with _django_project(decorator, worker, TEST={"NAME": worker.engine.url.database}):
        setup_test_environment()
        try:
            yield
        finally:
            teardown_test_environment()


@contextmanager
def _flask(decorator: str, worker: Worker) -> Iterator[None]:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = worker.engine.url
    app.config.update({f"ZZOL_{name.upper()}": value for name, value in worker.settings.items()})
    db = SQLAlchemy(app)
    relay = FlaskRelay(db, [worker.stream], worker=False)
    _declare_def(worker, relay, decorator)
    relay.init_app(app)
    relay.start()
    try:
        yield
    finally:
        relay.current.stop()
        with app.app_context():
            db.engine.dispose()


CONSUMER = Kind("consumer", functools.partial(_def, "consumer"))
ASYNC_CONSUMER = Kind("async_consumer", functools.partial(_async_def, "consumer"))
DJANGO_CONSUMER = Kind("django_consumer", functools.partial(_django, "consumer"))
FLASK_CONSUMER = Kind("flask_consumer", functools.partial(_flask, "consumer"))
TASK = Kind("task", functools.partial(_def, "task"))
ASYNC_TASK = Kind("async_task", functools.partial(_async_def, "task"))
DJANGO_TASK = Kind("django_task", functools.partial(_django, "task"))
FLASK_TASK = Kind("flask_task", functools.partial(_flask, "task"))
WEBHOOK = Kind("webhook", _webhook)

DEF_CONSUMERS = (CONSUMER, DJANGO_CONSUMER, FLASK_CONSUMER)
DEF_TASKS = (TASK, DJANGO_TASK, FLASK_TASK)
CONSUMERS = (*DEF_CONSUMERS, ASYNC_CONSUMER)
TASKS = (*DEF_TASKS, ASYNC_TASK)
KINDS = (*TASKS, *CONSUMERS, WEBHOOK)
IN_DJANGO_TESTS = {
    DJANGO_CONSUMER: Kind("django_test_consumer", functools.partial(_django_test, "consumer")),
    DJANGO_TASK: Kind("django_test_task", functools.partial(_django_test, "task")),
}
"""The synchronous test runner for each of Django's kinds. It has no operator, so ``test_test_runner.py`` covers it."""
