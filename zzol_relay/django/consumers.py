"""The ``@consumer`` and ``@task`` decorators, for code that uses Django's ORM and runs in ``zzol_consumers``."""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, TypeVar

from asgiref.sync import iscoroutinefunction

from zzol_relay.app import Relay
from zzol_relay.app.tasks import task_consumer
from zzol_relay.base.background.callables import without_partials
from zzol_relay.base.config.parsing.times import Duration, to_seconds
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.errors import ConfigurationError, UnknownStreamError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer, UnknownPolicy, known_types
from zzol_relay.consumers.targets import DEFAULT_CONCURRENCY, Handler
from zzol_relay.consumers.transactions.sequence_check import GapPolicy, ReplayPolicy
from zzol_relay.django.config import SETTING, alias_of, configs
from zzol_relay.django.handler_transaction import handler_transaction
from zzol_relay.django.reconnecting import reconnecting_after_pauses
from zzol_relay.django.relays import event_types
from zzol_relay.django.replicas import reading_from_primary
from zzol_relay.django.threads import like_a_request
from zzol_relay.typed.handlers import handling_of

H = TypeVar("H", bound=Callable[[InboundEvent], Any])
F = TypeVar("F", bound=Callable[..., Any])

_TASK_OPTIONS = inspect.signature(Relay.task).parameters.keys() - {"self", "session_class"}

declared: dict[str, tuple[str, Consumer]] = {}
"""Maps each consumer's name to its database alias and definition."""
redeclarable: set[str] = set()
"""The names that a failed import has left in ``declared``. Python runs that module again when it's next imported."""


def consumer(
    name: str,
    *,
    stream: str,
    types: Collection[str] | None = None,
    versions: Mapping[str, int] | None = None,
    unknown: UnknownPolicy = "ack",
    on_gap: GapPolicy = "apply",
    on_dead_letter: Literal["skip", "block"] = "skip",
    on_replay: ReplayPolicy = "decline",
    upcast: Callable[[InboundEvent], InboundEvent] | None = None,
    start: Literal["begin", "end"] | None = None,
    using: str | None = None,
    max_attempts: int | None = None,
    retry_delay: Duration | None = None,
    retry_delay_max: Duration | None = None,
    on_give_up: Callable[[Any, str], Any] | None = None,
    compensates: bool | None = None,
    own_transaction: bool | None = None,
    linger: Duration = 0.0,
    timeout: None = None,
    concurrency: int | None = None,
) -> Callable[[H], H]:
    """Declare a consumer that handles each event in a stream once, inside ``transaction.atomic()``.

    Put the handler in an app's ``consumers.py``::

        @consumer("ranking", stream="results", types=["finished"])
        def count_win(event):
            Player.objects.filter(name=event.data["winner"]).update(wins=F("wins") + 1)

    The handler's changes to the ``using`` database are committed atomically with the inbox record that marks the event
    as handled. ``using`` defaults to the database that the stream is configured for. See ``Relay.consumer`` for the
    other arguments. Like the handler, ``on_give_up(event, error)`` takes no session.

    ``timeout`` isn't supported, because Python can't interrupt the handler's thread.
    """

    def declare(handler: H) -> H:
        where = f"consumer {name!r}"
        alias, source = _source(where, name, stream, using)
        _check_function(where, "its handler", handler, "event")
        if on_give_up is not None:
            _check_function(where, "on_give_up", on_give_up, "event", "error")
        wrap = functools.partial(
            handling_of, event_types, name=name, stream=stream, upcasts=upcast is not None, position=0
        )
        handling = wrap(handler, types=known_types(types))
        declared[name] = alias, Consumer(
            name=name,
            stream=source,
            target=Handler(_WithoutSession(handler, handling.handler)),
            types=handling.types,
            versions=dict(versions or {}),
            unknown=unknown,
            on_gap=on_gap,
            on_dead_letter=on_dead_letter,
            on_replay=on_replay,
            upcast=upcast,
            start=start,
            begin=functools.partial(handler_transaction, alias),
            max_attempts=max_attempts,
            retry_delay=retry_delay,
            retry_delay_max=retry_delay_max,
            on_give_up=on_give_up and _WithoutSession(on_give_up, wrap(on_give_up, types=handling.types).handler),
            compensates=compensates,
            own_transaction=own_transaction,
            linger=to_seconds(f"{where}: linger, in seconds", linger),
            timeout=timeout,
            concurrency=concurrency,
        )  # fmt: skip
        return handler

    return declare


def task(
    name: str,
    *,
    stream: str,
    using: str | None = None,
    concurrency: int = DEFAULT_CONCURRENCY,
    rate: str | None = None,
    on_success: Callable[[Any, Any], Any] | None = None,
    on_give_up: Callable[[Any, str], Any] | None = None,
    compensates: bool | None = None,
    **options: Any,
) -> Callable[[F], F]:
    """Declare a task, which calls a function at least once for each event, outside any transaction.

    Put the function, which must be a plain ``def``, in an app's ``consumers.py``::

        @task("welcome", stream="players", types=["registered"])
        def welcome(event):
            send_mail("Welcome", "Have fun!", None, [event.data["email"]])

    The function may use the ORM. Its connections are closed after each call as after a request, according to
    ``CONN_MAX_AGE``. The callbacks take no session: ``on_success(event, result)`` and ``on_give_up(event, error)`` run
    inside ``transaction.atomic()``, like a handler of ``consumer``, which also explains ``using``.

    See ``Relay.task`` for the other arguments and ``options``, such as ``timeout``. ``session_class`` isn't
    supported.
    """
    if unknown := sorted(options.keys() - _TASK_OPTIONS):
        raise TypeError(f"task() got an unexpected keyword argument {unknown[0]!r}")

    def declare(function: F) -> F:
        where = f"task {name!r}"
        alias, source = _source(where, name, stream, using)
        _check_function(where, "its function", function, "event")
        if on_success is not None:
            _check_function(where, "on_success", on_success, "event", "result")
        if on_give_up is not None:
            _check_function(where, "on_give_up", on_give_up, "event", "error")
        declared[name] = alias, task_consumer(
            event_types,
            function,
            name=name,
            stream=source,
            concurrency=concurrency,
            rate=rate,
            on_success=on_success,
            on_give_up=on_give_up,
            compensates=compensates,
            around=_around_call,
            begin=functools.partial(handler_transaction, alias),
            **options,
        )  # fmt: skip
        return function

    return declare


@contextmanager
def _around_call() -> Iterator[None]:
    # A replica may not have the rows yet that were committed with the event.
    with like_a_request(), reconnecting_after_pauses(), reading_from_primary():
        yield


@dataclasses.dataclass(frozen=True, slots=True)
class _WithoutSession:
    """Adapts ``handler(event)`` to ``handler(session, event)``. A Django handler needs no SQLAlchemy session.

    ``func`` is the application's function. ``Consumer.package`` reads that name, as in a partial, to find its package.
    ``call`` is the same function, or a wrapper that builds the event's model.
    """

    func: Callable[..., Any]
    call: Callable[..., Any]

    def __call__(self, session: object, *arguments: object) -> Any:
        return self.call(*arguments)


def _source(where: str, name: str, stream: str, using: str | None) -> tuple[str, Stream]:
    """Return the database alias and the stream of a new consumer or task."""
    alias = alias_of(using, stream)
    streams = configs()[alias].streams
    if stream not in streams:
        raise UnknownStreamError(stream, tuple(streams))
    if not streams[stream].groups:
        raise ConfigurationError(
            f'{where}: in {SETTING}, write "streams": {{"{stream}": {{"groups": True}}}};'
            " otherwise entries can be trimmed before the consumer has read them"
        )
    if name in declared and name not in redeclarable:
        raise ConfigurationError(f"{where} is declared twice")
    redeclarable.discard(name)
    return alias, streams[stream]


def _check_function(where: str, role: str, handler: Callable[..., Any], *parameters: str) -> None:
    try:
        inspect.signature(handler).bind(*parameters)
    except TypeError:
        raise ConfigurationError(
            f"{where}: {role} must take the {' and the '.join(parameters)}: 'def handle({', '.join(parameters)})'"
        ) from None
    inner = without_partials(handler)
    # Also check the unwrapped handler, because a decorator such as transaction.atomic makes it look synchronous.
    if any(map(iscoroutinefunction, (handler, inspect.unwrap(handler), type(inner).__call__))):
        raise ConfigurationError(f"{where}: write a plain def, because Django has no async transactions")
    functions = (inspect.unwrap(handler), type(handler).__call__)
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in functions):
        raise ConfigurationError(f"{where}: {role} must not yield, or its code would never run")
