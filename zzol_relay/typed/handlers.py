"""Pass a model instance to handlers whose event parameter is annotated as ``InboundEvent[Model]``.

A wrapper around the handler does the parsing. As a result, the model is built after ``upcast`` has run, and invalid
data is treated like any other exception from the handler.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import operator
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from types import NoneType, SimpleNamespace
from typing import Any, NamedTuple

from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.typed.data_type import DataType, members_of
from zzol_relay.typed.declarations import EventTypes

Handler = Callable[..., Any]


class Handling(NamedTuple):
    """The handler that a consumer should call, and the event types to call it for."""

    handler: Handler
    types: frozenset[str] | None


def handling_of(
    event_types: EventTypes,
    handler: Handler,
    *,
    name: str,
    stream: str,
    types: frozenset[str] | None,
    upcasts: bool,
    position: int = 1,
) -> Handling:
    """Check a consumer against the declarations, and wrap its handler if it asks for a model.

    ``position`` is the index of the handler's event parameter.
    """
    event_types.check_consumer(name, stream, types)
    where = f"consumer {name!r}"
    requested = _requested_type(_allowed_types(handler, position, where), where)
    if requested is None:
        return Handling(handler, types)
    declared = event_types.events.get(stream)
    if declared is None:
        raise ConfigurationError(f"{where} asks for {requested.name}, so declare the types of {stream!r} before it")
    fitting = {type_: each for type_, each in declared.items() if _members_among(each, requested) == each.members}
    readers = dict(fitting)
    for type_ in declared.keys() - fitting.keys():
        # If an event type is declared as OldRolled | Rolled, the handler may ask for just Rolled.
        if members := _members_among(declared[type_], requested):
            readers[type_] = DataType(functools.reduce(operator.or_, members), where)
    if types is None:
        # Subscribe only to the readable types, so that types added by a newer release are ignored instead of failing.
        types = frozenset(readers)
        if not types:
            raise ConfigurationError(
                f"{where} asks for {requested.name}, but no type of {stream!r} is declared as that"
            )
    mismatches = sorted(types & declared.keys() - fitting.keys())
    # Allow mismatches if there is an upcast, which may convert the data to the requested model.
    if mismatches and not upcasts:
        raise ConfigurationError(
            f"{where} asks for {requested.name}, but {mismatches[0]!r} is declared as {declared[mismatches[0]].name}"
        )
    wrapper = _AsyncWithModel if is_async_callable(handler) else _WithModel
    return Handling(wrapper(handler, readers, requested, upcasts, position), types)


class _WithModel:
    """Wraps a handler so that it receives the event's data as a model instance.

    Consumers use ``func`` and ``__wrapped__`` to find the original handler's package and signature.
    """

    def __init__(
        self, handler: Handler, by_type: Mapping[str, DataType], requested: DataType, upcasts: bool, position: int
    ) -> None:
        self._position = position
        self.__wrapped__ = handler
        self.func = getattr(handler, "func", handler)
        self._by_type = by_type
        self._requested = requested
        self._upcasts = upcasts

    def __call__(self, *arguments: Any) -> Any:
        before, (event, *after) = arguments[: self._position], arguments[self._position :]
        # An upcast changes ``data`` but not ``raw_data``, so the data has to be encoded again.
        text = encode_data(event.data, sys.maxsize) if self._upcasts else event.raw_data
        # Choose the model by event type, because two models may have identical fields.
        model = self._by_type.get(event.type, self._requested).read(text)
        return self.__wrapped__(*before, dataclasses.replace(event, data=model), *after)


class _AsyncWithModel(_WithModel):
    async def __call__(self, *arguments: Any) -> Any:
        return await super().__call__(*arguments)


def _members_among(declared: DataType, requested: DataType) -> tuple[Any, ...]:
    return tuple(each for each in declared.members if issubclass(each, requested.members))


def _is_typed_event(annotation: Any) -> bool:
    return typing.get_origin(annotation) is InboundEvent


def _expanded(annotation: Any, handler: Handler) -> Iterator[Any]:
    for member in members_of(_evaluated(annotation, handler)):
        meaning = _alias_target(member)
        if meaning is None:
            yield member
        else:
            yield from _expanded(meaning, handler)


def _alias_target(annotation: Any) -> Any:
    """Expand one level of aliasing, such as ``MyEvent[Rolled]`` to ``InboundEvent[Rolled]``, or else return None."""
    if isinstance(annotation, str | typing.ForwardRef):
        return annotation
    if isinstance(annotation, typing.NewType):
        return annotation.__supertype__
    if isinstance(annotation, typing.TypeVar):
        return annotation.__bound__
    if isinstance(annotation, type) and issubclass(annotation, InboundEvent):
        return next(filter(_is_typed_event, getattr(annotation, "__orig_bases__", ())), None)
    alias: Any = typing.get_origin(annotation)
    if type(alias).__name__ != "TypeAliasType":
        return None
    type_arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
    value = alias.__value__
    if value in alias.__type_params__:
        return type_arguments[value]
    arguments = tuple(type_arguments[each] for each in getattr(value, "__parameters__", ()))
    return value[arguments] if arguments else value


def _requested_type(allowed: list[Any], where: str) -> DataType | None:
    """Return the data type that the handler's event annotation asks for, or None if it asks for plain data."""
    events = list(filter(_is_typed_event, allowed))
    if not events:
        return None
    members = [member for each in events for member in members_of(typing.get_args(each)[0])]
    with_data = [each for each in members if each is not NoneType]
    if with_data and all(map(_is_plain, with_data)):
        return None
    if len(events) < len(allowed):
        raise ConfigurationError(
            f"{where}: the event's annotation also allows other types; write only InboundEvent[Model]"
        )
    if len(events) == 1:
        return DataType(typing.get_args(events[0])[0], where)
    return DataType(functools.reduce(operator.or_, members), where)


def _is_plain(annotation: Any) -> bool:
    """Return whether the annotation describes plain decoded JSON, such as ``dict[str, int]`` or a ``TypedDict``."""
    kind = typing.get_origin(annotation) or annotation
    return kind in (Any, object, Mapping, dict, list, str, int, float, bool) or dict in getattr(kind, "__mro__", ())


def _allowed_types(handler: Handler, position: int, where: str) -> list[Any]:
    """Return the types that the event's annotation allows, except None, since a handler always receives an event.

    The other annotations aren't evaluated, because they may use names imported under TYPE_CHECKING.
    """
    try:
        written = list(inspect.signature(handler).parameters.values())[position].annotation
    except (TypeError, ValueError, IndexError):
        # Leave it to the consumer to reject a handler with an unusable signature.
        return []
    evaluated = None
    try:
        evaluated = _evaluated(written, handler)
        return [each for each in _expanded(evaluated, handler) if each is not NoneType]
    except Exception as error:
        if evaluated is None and "InboundEvent[" not in str(written):
            return []
        raise ConfigurationError(
            f"{where}: cannot read the annotation {written}: {error}. Write InboundEvent[Model], and"
            " import the model at the top of the handler's module, not under TYPE_CHECKING"
        ) from None


def _evaluated(annotation: Any, handler: Handler) -> Any:
    holder = SimpleNamespace(__annotations__={"event": annotation})
    names = {"InboundEvent": InboundEvent} | _globals_of(handler)
    return typing.get_type_hints(holder, names, include_extras=True)["event"]


def _globals_of(handler: Handler) -> dict[str, Any]:
    inner = inspect.unwrap(handler)
    if isinstance(inner, functools.partial):
        return _globals_of(inner.func)
    function = inner if inspect.isroutine(inner) else inspect.unwrap(type(inner).__call__)
    return getattr(function, "__globals__", {})
