"""The Flask extension, which collects declarations and applies them to a separate ``Relay`` for each application."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Any, Literal, TypeVar, overload

from flask import Flask, current_app, has_app_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import Session

from zzol_relay import migrations
from zzol_relay.app import Relay
from zzol_relay.app.adapters import log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.callables import is_async_callable, refuse_async
from zzol_relay.base.config.settings import ENV_PREFIX, Settings, Stream
from zzol_relay.base.errors import ConfigurationError, UnknownStreamError
from zzol_relay.base.events.event import Event
from zzol_relay.consumers.consumer import timeout_needs_async
from zzol_relay.consumers.targets import HandlerFunction
from zzol_relay.flask.contexts import in_app_context, session_class_of
from zzol_relay.flask.lifecycle import DeclaredListener, Lifecycle
from zzol_relay.flask.task_connections import within_pool_share
from zzol_relay.outbox.recurring.schedule import new_schedule
from zzol_relay.outbox.target import Target
from zzol_relay.subscriptions.subscription import Listener, Loss

H = TypeVar("H", bound=HandlerFunction)
F = TypeVar("F", bound=Callable[..., Any])
L = TypeVar("L", bound=Listener)

_EXTENSION_NAME = "zzol_relay"
_FIXED_OPTIONS = frozenset({"session_class", "own_transaction", "linger"})


class FlaskRelay:
    """A Flask extension that runs a ``Relay`` on the default engine of Flask-SQLAlchemy's ``db``.

    ::

        relay = FlaskRelay(db, [Stream(name="room")])
        relay.init_app(app)

    ``streams`` and ``worker`` are passed to ``Relay``. The relay starts on the first request in each process, unless
    ``app.testing`` is set, and stops when the process exits.
    """

    def __init__(self, db: SQLAlchemy, streams: Iterable[Stream], *, worker: bool = True) -> None:
        if not isinstance(db, SQLAlchemy):
            raise ConfigurationError(
                f"FlaskRelay needs the db of Flask-SQLAlchemy, not {type(db).__name__};"
                " write relay = FlaskRelay(db, streams), and then relay.init_app(app)"
            )
        self._db = db
        self._streams = tuple(streams)
        self._worker = worker
        self._declarations: list[Callable[[Lifecycle], None]] = []
        self._lifecycles: weakref.WeakKeyDictionary[Lifecycle, None] = weakref.WeakKeyDictionary()
        """Used as a weak set that preserves creation order."""

    def init_app(self, app: Flask) -> None:
        """Create the application's relay, without connecting. Call this after your other extensions' ``init_app``.

        Settings in ``app.config``, such as ``ZZOL_REDIS_URL``, override environment variables with the same name.
        """
        if _EXTENSION_NAME in app.extensions:
            raise ConfigurationError("this application has a FlaskRelay already; call init_app(app) once")
        if "sqlalchemy" not in app.extensions:
            raise ConfigurationError("call db.init_app(app) before the init_app(app) of FlaskRelay")
        with app.app_context():
            engine = self._db.engines.get(None)
        if engine is None:
            raise ConfigurationError("FlaskRelay uses the default engine; set SQLALCHEMY_DATABASE_URI")
        relay = Relay(engine, self._streams, settings=_settings_of(app), worker=self._worker)
        lifecycle = Lifecycle(app, relay, engine)
        for declaration in self._declarations:
            declaration(lifecycle)
        lifecycle.start_with_first_request()
        app.extensions[_EXTENSION_NAME] = lifecycle
        self._lifecycles[lifecycle] = None

    @property
    def current(self) -> Relay:
        """The current application's ``Relay``. Use it for the rest of the API, as in ``relay.current.health()``.

        This requires an application context if the extension is registered with more than one application.
        """
        return self._lifecycle().relay

    @overload
    def record(
        self, target: Target, channel: str | Event, type: str = "", data: Any = None, *,
        at: datetime | timedelta | str | None = None, name: str | None = None, replace: Literal[True] = True,
    ) -> Event: ...  # fmt: skip
    @overload
    def record(
        self, target: Target, channel: str | Event, type: str = "", data: Any = None, *,
        at: datetime | timedelta | str | None = None, name: str | None = None, replace: bool,
    ) -> Event | None: ...  # fmt: skip
    def record(
        self,
        target: Target,
        channel: str | Event,
        type: str = "",
        data: Any = None,
        *,
        at: datetime | timedelta | str | None = None,
        name: str | None = None,
        replace: bool = True,
    ) -> Event | None:
        """Record an event, like ``Relay.record``. Flush the session first if the event needs a generated key.

        ::

            db.session.flush()
            relay.record(db.session, f"room:{room.id}", "created")
            db.session.commit()
        """
        return self.current.record(target, channel, type, data, at=at, name=name, replace=replace)

    def now(self) -> datetime:
        """Return the current time in UTC, or the test clock's time in tests, like ``Relay.now``."""
        return self.current.now()

    def listener(
        self, stream: str, *, on_loss: Callable[[Loss], None] | None = None, batch: bool = False
    ) -> Callable[[L], L]:
        """Subscribe the decorated function to a stream, like ``Relay.subscribe``, in each process serving requests.

        ::

            @relay.listener("room")
            def clear_cache(stream, entries):
                for entry in entries:
                    cache.delete(f"board:{entry.key}")

        Each call runs in a new application context. Keep the listener fast, because it blocks the relay's event loop.
        """
        self._check_stream(stream)
        refuse_async(on_loss=on_loss)

        def decorate(listener: L) -> L:
            _check_listener(listener)
            declared = DeclaredListener(stream, listener, on_loss or (lambda loss: None), batch)
            self._add(lambda lifecycle: lifecycle.add_listener(declared))
            return listener

        return decorate

    def consumer(self, name: str, *, stream: str, **options: Any) -> Callable[[H], H]:
        """Declare a consumer, like ``Relay.consumer``.

        Inside ``handler(session, event)``, both ``db.session`` and ``Model.query`` use ``session``. Each event gets its
        own transaction and application context, so ``options`` can't include ``session_class``, ``own_transaction`` or
        ``linger``.
        """
        if fixed := sorted(_FIXED_OPTIONS & options.keys()):
            raise ConfigurationError(
                f"consumer {name!r}: remove {fixed[0]}; with Flask, each event has its own transaction of db.session"
            )
        if options.get("timeout") is not None:
            raise timeout_needs_async(name)
        upcast = options.pop("upcast", None)

        def decorate(handler: H) -> H:
            if is_async_callable(handler):
                raise ConfigurationError(f"with Flask, the handler of consumer {name!r} must be a plain def")

            def declare(lifecycle: Lifecycle) -> None:
                register = lifecycle.relay.consumer(
                    name,
                    stream=stream,
                    session_class=session_class_of(lifecycle.app, self._db),
                    own_transaction=True,
                    upcast=None if upcast is None else in_app_context(lifecycle.app, upcast),
                    **options,
                )
                register(handler)

            self._add(declare)
            return handler

        return decorate

    def task(self, name: str, *, stream: str, **options: Any) -> Callable[[F], F]:
        """Declare a task, like ``Relay.task``. The function must be a plain ``def``.

        Each call gets its own application context. Inside ``on_success`` and ``on_give_up``, both ``db.session`` and
        ``Model.query`` use ``session``, so ``options`` can't include ``session_class`` or ``own_transaction``.
        """
        if fixed := sorted(_FIXED_OPTIONS & options.keys()):
            raise ConfigurationError(
                f"task {name!r}: remove {fixed[0]}; with Flask, each callback has its own transaction of db.session"
            )
        upcast = options.pop("upcast", None)

        def decorate(function: F) -> F:
            functions = (function, options.get("on_success"), options.get("on_give_up"))
            if any(each is not None and is_async_callable(each) for each in functions):
                raise ConfigurationError(f"with Flask, the function and callbacks of task {name!r} must be plain defs")

            def declare(lifecycle: Lifecycle) -> None:
                register = lifecycle.relay.task(
                    name,
                    stream=stream,
                    session_class=session_class_of(lifecycle.app, self._db),
                    upcast=None if upcast is None else in_app_context(lifecycle.app, upcast),
                    **options,
                )
                register(within_pool_share(lifecycle.relay, self._db, name, in_app_context(lifecycle.app, function)))

            self._add(declare)
            return function

        return decorate

    def declare(self, stream: str, /, **types: Any) -> None:
        """Declare a stream's event types, like ``Relay.declare``. Call this before declaring its consumers."""
        self._add(lambda lifecycle: lifecycle.relay.declare(stream, **types))

    def recurring(self, channel: str, type: str, data: Any = None, *, cron: str, timezone: str = "UTC") -> None:
        """Record an event on a cron schedule, like ``Relay.recurring``, in each process whose relay has started."""
        schedule = new_schedule(channel, type, data, cron=cron, timezone=timezone)
        self._add(lambda lifecycle: process_of(lifecycle.relay).add_schedule(schedule))

    def include_name(self, name: str | None, kind: Any, parents: Any) -> bool:
        """An Alembic hook like ``migrations.include_name``, with this application's settings. It's rarely needed."""
        include = migrations.include_name(settings=self.current.settings)
        return include(name, kind, parents)

    def start(self) -> None:
        """Start the relay and its listeners in this process without waiting for a request.

        Repeated calls are safe. Neither this method nor a request restarts a relay that you have stopped; use
        ``relay.current.start()`` for that.
        """
        self._lifecycle().start()

    def _check_stream(self, stream: str) -> None:
        names = tuple(each.name for each in self._streams)
        if stream not in names:
            raise UnknownStreamError(stream, names)

    def _add(self, declaration: Callable[[Lifecycle], None]) -> None:
        """Apply a declaration to present and future applications."""
        for lifecycle in tuple(self._lifecycles):
            declaration(lifecycle)
        self._declarations.append(declaration)

    def _lifecycle(self) -> Lifecycle:
        if has_app_context():
            lifecycle: Lifecycle | None = current_app.extensions.get(_EXTENSION_NAME)
            if lifecycle is None or lifecycle not in self._lifecycles:
                raise ConfigurationError("the current application does not have this FlaskRelay; call init_app(app)")
            return lifecycle
        lifecycles = tuple(self._lifecycles)
        if not lifecycles:
            raise ConfigurationError("this FlaskRelay has no application yet; call init_app(app)")
        if len(lifecycles) > 1:
            raise ConfigurationError("this FlaskRelay has several applications; use it in 'with app.app_context():'")
        return lifecycles[0]


def relay_of(target: object) -> Relay | None:
    """Find the relay for a CLI target that is a Flask application, or an extension with exactly one application."""
    if isinstance(target, FlaskRelay):
        if len(target._lifecycles) != 1:
            raise ConfigurationError("name your Flask application or its factory, such as app:create_app")
        return target.current
    if isinstance(target, Flask) and _EXTENSION_NAME in target.extensions:
        lifecycle: Lifecycle = target.extensions[_EXTENSION_NAME]
        return lifecycle.relay
    return None


def add_emitter(relay: FlaskRelay, stream: str, owner: object, forward: Listener) -> None:
    """Subscribe an emitter to ``stream`` in each application, and bar hubs and other adapters from that stream."""
    relay._check_stream(stream)
    relay._add(lambda lifecycle: process_of(lifecycle.relay).adapter_streams.add_adapter(stream, owner))
    declared = DeclaredListener(stream, forward, log_loss, batch=True, is_emitter=True)
    relay._add(lambda lifecycle: lifecycle.add_listener(declared))


def applications_of(relay: FlaskRelay) -> list[Flask]:
    """Return the extension's applications, oldest first."""
    return [lifecycle.app for lifecycle in tuple(relay._lifecycles)]


def session_of(relay: FlaskRelay) -> Session:
    """Return the session behind ``db.session`` in the current application context."""
    return relay._db.session()


def _settings_of(app: Flask) -> Settings:
    options = app.config.get_namespace(ENV_PREFIX)
    # Treat None as unset, because config classes often contain lines such as ZZOL_REDIS_URL = os.environ.get(...).
    return Settings.load(**{name: value for name, value in options.items() if value is not None})


def _check_listener(listener: Listener) -> None:
    refuse_async(listener=listener)
    try:
        inspect.signature(listener).bind(None, None)
    except TypeError:
        raise ConfigurationError("a listener must take two arguments, as in 'def forward(stream, entries)'") from None
