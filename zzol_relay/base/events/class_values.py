"""Let ``Event`` subclasses set a field with a class attribute: ``class PaidV2(Event): schema_version = 2``.

The standard dataclass constructor would override that value by storing the field's default on the instance. Our
constructor writes directly to the base class's slots, which the subclass's attribute shadows. It never modifies the
subclass, so it works no matter how or when the attribute was set.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

from zzol_relay.base.errors import InvalidEventError

_LEFT_OUT = object()


def keep_class_values(owner: Any) -> None:
    """Replace the constructor of ``owner``, a frozen dataclass with slots, keeping the same signature.

    Like ``dataclasses``, this generates the constructor's source, because a wrapper would make every event slower to
    create.
    """
    names: dict[str, Any] = {"owner": owner, "LEFT_OUT": _LEFT_OUT, "finish": _finish_subclass}
    positional: list[str] = []
    keywords: list[str] = []
    body: list[str] = []
    for field in dataclasses.fields(owner):
        name = field.name
        parameters = keywords if field.kw_only else positional
        parameters.append(name if field.default is dataclasses.MISSING else f"{name}=LEFT_OUT")
        names[f"set_{name}"] = getattr(owner, name).__set__
        names[f"default_{name}"] = field.default
        body.append(f"set_{name}(self, default_{name} if {name} is LEFT_OUT else {name})")
    body.append("if self.__class__ is not owner: finish(self, owner, locals())")
    head = f"def __init__(self, {', '.join(positional)}, *, {', '.join(keywords)}):"
    exec("\n    ".join([head, *body]), names)  # noqa: S102 - only the names of our own fields
    owner.__init__ = functools.wraps(owner.__init__)(names["__init__"])
    owner.__setstate__ = _set_state


def _finish_subclass(event: object, owner: Any, arguments: Mapping[str, Any]) -> None:
    """Make explicit arguments override class attributes. For required fields, None and "" are treated as omitted."""
    fields = owner.__dataclass_fields__
    subclasses = [each for each in reversed(type(event).__mro__) if each not in owner.__mro__]
    attributes = {name: value for each in subclasses for name, value in vars(each).items() if name in fields}
    read_only = []
    for name, attribute in attributes.items():
        given, default = arguments[name], fields[name].default
        is_empty = default is dataclasses.MISSING and given in (None, "")
        is_given = given is not _LEFT_OUT and not is_empty
        # Data descriptors (slots and property setters) need a value even if the argument was omitted.
        is_descriptor = hasattr(attribute, "__set__")
        if is_given or is_descriptor:
            is_stored = _store(event, name, default if given is _LEFT_OUT else given)
            if is_given and not is_stored and not (is_descriptor and _is_copy(arguments)):
                read_only.append(name)
    for name in read_only:
        if getattr(event, name) != arguments[name]:
            reason = f"{type(event).__name__} makes this field read-only; leave the argument out, or use another class"
            raise InvalidEventError(name, reason)


def _is_copy(arguments: Mapping[str, Any]) -> bool:
    """``dataclasses.replace`` passes every field, including old results of properties that it computes anew."""
    return all(each is not _LEFT_OUT for each in arguments.values())


def _set_state(event: Any, state: Sequence[object]) -> None:
    """Restore the fields for ``copy`` and ``pickle``.

    Unlike the standard dataclass ``__setstate__``, this tolerates fields that a subclass has made read-only.
    """
    for field, value in zip(dataclasses.fields(event), state, strict=False):
        _store(event, field.name, value)


def _store(event: object, name: str, value: object) -> bool:
    """Return False for a read-only field: a property without a setter, or a class attribute without a ``__dict__``."""
    try:
        object.__setattr__(event, name, value)
    except AttributeError:
        return False
    return True
