"""The events that ``record()`` returns, whose ``sequence`` raises an exception until the commit assigns it."""

from __future__ import annotations

import dataclasses
import functools
from typing import NoReturn

from zzol_relay.base.errors import RecordingError
from zzol_relay.base.events.event import Event


def unnumbered(event: Event) -> Event:
    """Return a copy of the event for ``assign_sequence`` to complete."""
    copy = dataclasses.replace(event)
    # A temporary subclass keeps this special case out of Event, whose attributes are read on every hot path.
    base: type = type(event)
    object.__setattr__(copy, "__class__", _unnumbered_class(base))
    return copy


def assign_sequence(copy: Event, numbered: Event) -> None:
    """Turn the result of ``unnumbered`` into an ordinary event that equals ``numbered``."""
    object.__setattr__(copy, "__class__", type(numbered))
    object.__setattr__(copy, "sequence", numbered.sequence)


class _HiddenSubclass:
    """Keeps the application's ``__init_subclass__`` from running, as it may need arguments or register the class."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


@functools.cache
def _unnumbered_class(base: type) -> type:
    members = {"sequence": property(_refuse), "__eq__": _refuse, "__hash__": _refuse, "__repr__": _describe}
    return type(base.__name__, (_HiddenSubclass, base), {"__slots__": (), **members})


def _refuse(event: Event, other: object = None) -> NoReturn:
    raise RecordingError(
        f"the {event.type!r} event gets its sequence number when its transaction commits. Read, copy or compare the"
        " event after the commit, or use record_now() if you need the number inside the transaction"
    )


def _describe(event: Event) -> str:
    shown = []
    for field in dataclasses.fields(event):
        if field.name == "sequence":
            shown.append("sequence=<assigned at the commit>")
        elif field.repr:
            shown.append(f"{field.name}={getattr(event, field.name)!r}")
    return f"{type(event).__name__}({', '.join(shown)})"
