"""Gives the model to a handler whose event is annotated as ``InboundEvent[Model]``.

The handler is wrapped. So the model is made after ``upcast``, and data that does not fit fails as the handler would.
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

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.typed.data_type import DataType, members_of
from zzol_relay.typed.declarations import EventTypes

_log = get_logger("zzol_relay.consumer")

Handler = Callable[..., Any]


class Handling(NamedTuple):
    """What a consumer calls, and for which types."""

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
    """Check a consumer against the declarations. The event is the handler's argument at ``position``."""
    event_types.check_consumer(name, stream, types)
    where = f"consumer {name!r}"
    annotation = _annotation(handler, position, where)
    try:
        requested = _requested_type(_events_in(annotation, handler, where), where)
        return _handling(event_types, handler, requested, where=where, stream=stream, types=types, upcasts=upcasts)
    except ConfigurationError as error:
        if all(map(_is_typed_event, members_of(annotation))):
            raise
        # With another spelling, such as InboundEvent[Rolled] | None, a program may work well with plain data.
        _log.warning(
            "a handler names a model that it cannot get, so it gets plain JSON values",
            extra={"consumer": name, "reason": str(error)},
        )
        return Handling(handler, types)


def _handling(
    event_types: EventTypes,
    handler: Handler,
    requested: DataType | None,
    *,
    where: str,
    stream: str,
    types: frozenset[str] | None,
    upcasts: bool,
) -> Handling:
    if requested is None:
        return Handling(handler, types)
    declared = event_types.events.get(stream)
    if declared is None:
        raise ConfigurationError(f"{where} asks for {requested.name}, so declare the types of {stream!r} before it")
    fitting = {type_: each for type_, each in declared.items() if _members_among(each, requested) == each.members}
    readers = dict(fitting)
    for type_ in declared.keys() - fitting.keys():
        # Of a type that is declared as OldRolled | Rolled, the handler may ask for Rolled alone.
        if members := _members_among(declared[type_], requested):
            readers[type_] = DataType(functools.reduce(operator.or_, members), where)
    if types is None:
        # Then the types of a newer release are unknown to it, and do not fail.
        types = frozenset(readers)
        if not types:
            raise ConfigurationError(
                f"{where} asks for {requested.name}, but no type of {stream!r} is declared as that"
            )
    mismatches = sorted(types & declared.keys() - fitting.keys())
    # An upcast may turn another model into the one that is asked for.
    if mismatches and not upcasts:
        raise ConfigurationError(
            f"{where} asks for {requested.name}, but {mismatches[0]!r} is declared as {declared[mismatches[0]].name}"
        )
    wrapper = _AsyncWithModel if _is_async(handler) else _WithModel
    return Handling(wrapper(handler, readers, requested, upcasts), types)


class _WithModel:
    """Calls a handler with the model. Consumers read its package and signature from ``func`` and ``__wrapped__``."""

    def __init__(self, handler: Handler, by_type: Mapping[str, DataType], requested: DataType, upcasts: bool) -> None:
        self.__wrapped__ = handler
        self.func = getattr(handler, "func", handler)
        self._by_type = by_type
        self._requested = requested
        self._upcasts = upcasts

    def __call__(self, *arguments: Any) -> Any:
        *others, event = arguments
        # An upcast changes ``data``, and leaves ``raw_data`` as it was sent.
        text = encode_data(event.data, sys.maxsize) if self._upcasts else event.raw_data
        # The type chooses the model, because two models may have the same fields.
        model = self._by_type.get(event.type, self._requested).read(text)
        return self.__wrapped__(*others, dataclasses.replace(event, data=model))


class _AsyncWithModel(_WithModel):
    async def __call__(self, *arguments: Any) -> Any:
        return await super().__call__(*arguments)


def _is_async(handler: Handler) -> bool:
    return inspect.iscoroutinefunction(handler if inspect.isroutine(handler) else type(handler).__call__)


def _members_among(declared: DataType, requested: DataType) -> tuple[Any, ...]:
    return tuple(each for each in declared.members if issubclass(each, requested.members))


def _is_typed_event(annotation: Any) -> bool:
    return typing.get_origin(annotation) is InboundEvent


def _events_in(annotation: Any, handler: Handler, where: str) -> list[Any]:
    """What the annotation allows, without None: a handler always gets an event."""
    try:
        return [each for each in _expanded(annotation, handler) if each is not NoneType]
    except Exception as error:
        # An alias may name something that only type checkers import, or itself.
        raise ConfigurationError(
            f"{where}: cannot read the annotation {annotation}: {error}. Write InboundEvent[Model] instead"
        ) from None


def _expanded(annotation: Any, handler: Handler) -> Iterator[Any]:
    for member in members_of(_evaluated(annotation, handler)):
        meaning = _alias_target(member)
        if meaning is None:
            yield member
        else:
            yield from _expanded(meaning, handler)


def _alias_target(annotation: Any) -> Any:
    """What a name stands for, such as ``InboundEvent[Rolled]`` for ``MyEvent[Rolled]``. None if it is no such name."""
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
    """The models in the annotation of the handler's event. None if it wants plain data."""
    events = list(filter(_is_typed_event, allowed))
    if not events:
        return None
    members = [member for each in events for member in members_of(typing.get_args(each)[0])]
    with_data = [each for each in members if each is not NoneType]
    if with_data and all(map(_is_plain, with_data)):
        return None
    if len(events) < len(allowed):
        raise ConfigurationError(f"{where}: its event may also be something else; write only InboundEvent[Model]")
    if len(events) == 1:
        return DataType(typing.get_args(events[0])[0], where)
    return DataType(functools.reduce(operator.or_, members), where)


def _is_plain(annotation: Any) -> bool:
    """Whether decoded JSON can have this type, such as ``dict[str, int]`` or a ``TypedDict``."""
    kind = typing.get_origin(annotation) or annotation
    return kind in (Any, object, Mapping, dict, list, str, int, float, bool) or dict in getattr(kind, "__mro__", ())


def _annotation(handler: Handler, position: int, where: str) -> Any:
    """Evaluate only the event's annotation. The names in the others may be imported for type checkers alone."""
    try:
        written = list(inspect.signature(handler).parameters.values())[position].annotation
    except (TypeError, ValueError, IndexError):
        # The consumer itself refuses a handler that it cannot call.
        return Any
    try:
        return _evaluated(written, handler)
    except Exception as error:
        if "InboundEvent[" not in str(written):
            return Any
        raise ConfigurationError(
            f"{where}: cannot read the annotation {written}: {error}."
            " Import the model at the top of the handler's module, and not under TYPE_CHECKING"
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
