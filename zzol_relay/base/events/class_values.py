"""Lets a subclass of ``Event`` give a field its value: ``class PaidV2(Event): schema_version = 2``.

The constructor of a dataclass would store the field's default over that value. This one fills the slots, which a class
attribute hides. It never changes the subclass, so it does not matter how or when the subclass got the attribute.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

_LEFT_OUT = object()


def keep_class_values(owner: Any) -> None:
    """Replace the constructor of ``owner``, a frozen dataclass with slots. Its signature stays the same.

    The constructor is generated, as that of a dataclass is, because a wrapper would slow down every event.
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
    """Let the arguments win over the class's values. For a required field, None and "" count as no argument."""
    fields = owner.__dataclass_fields__
    subclasses = [each for each in reversed(type(event).__mro__) if each not in owner.__mro__]
    attributes = {name: value for each in subclasses for name, value in vars(each).items() if name in fields}
    for name, attribute in attributes.items():
        given, default = arguments[name], fields[name].default
        is_empty = default is dataclasses.MISSING and given in (None, "")
        if hasattr(attribute, "__set__"):
            # A slot or a setter gets the default too.
            _store(event, name, default if given is _LEFT_OUT else given)
        elif given is not _LEFT_OUT and not is_empty:
            _store(event, name, given)


def _set_state(event: Any, state: Sequence[object]) -> None:
    """Restore the fields for ``copy`` and ``pickle``.

    The method of a dataclass fails for a field that cannot be set.
    """
    for field, value in zip(dataclasses.fields(event), state, strict=False):
        _store(event, field.name, value)


def _store(event: object, name: str, value: object) -> None:
    # A property without a setter keeps its value. So does the attribute of a class whose objects have only slots.
    try:  # noqa: SIM105 - suppress() would take longer than the assignment
        object.__setattr__(event, name, value)
    except AttributeError:
        pass
