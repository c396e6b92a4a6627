"""The type of a projection's state: writes states as JSON, reads them, and checks that they can be read back."""

from __future__ import annotations

import dataclasses
import itertools
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

import msgspec

__all__ = ["Misfit", "Misfits", "StateType", "is_other_type"]

S = TypeVar("S")

_LARGE = 64
"""Of a container with more items, only the new ones are checked."""
_CONTAINERS = (dict, list, tuple)
_ENCODER = msgspec.json.Encoder()


@dataclasses.dataclass(frozen=True, slots=True)
class Misfit:
    """A saved state that cannot be read. It stays in the snapshot as it is."""

    saved: bytes
    error: str


@dataclasses.dataclass(frozen=True, slots=True)
class Misfits:
    """What operators see: how many states are ``set_aside``, how many events were ``refused``, and one example."""

    set_aside: int
    refused: int
    key: str
    error: str


class StateType(Generic[S]):
    """``restore`` is the application's function for states that were read."""

    def __init__(self, state: type[S], restore: Callable[[S], S] | None) -> None:
        self._decoder = msgspec.json.Decoder(state)
        self._restore = restore

    def encode(self, state: S | Misfit | None) -> bytes:
        """b'' for None."""
        if isinstance(state, Misfit):
            return state.saved
        return b"" if state is None else _ENCODER.encode(state)

    def decode(self, saved: bytes) -> S | Misfit:
        try:
            state = self._decoder.decode(saved)
            return state if self._restore is None else self._restore(state)
        except Exception as error:
            return Misfit(saved, _describe(error))

    def fault(self, before: S | None, after: S | None) -> str | None:
        """Why ``after`` could not be read back from a snapshot; None if it can. ``before`` is known to fit."""
        if after is None or after is before:
            return None
        try:
            self._decoder.decode(_ENCODER.encode(_new_part(before, after)))
        except Exception:
            # Only the whole state decides: a part may be too short for its type.
            try:
                self._decoder.decode(_ENCODER.encode(after))
            except Exception as error:
                return _describe(error)
        return None


def is_other_type(misfits: Mapping[str, Misfit], fitting: int) -> bool:
    """Whether a snapshot seems to be of another type, and does not just have some bad values."""
    errors = [misfit.error for misfit in misfits.values()]
    if len(errors) <= fitting:
        return False
    return len(errors) > 1 or "missing required field" in errors[0] or " - at `$" not in errors[0]


def _new_part(before: Any, after: Any) -> Any:
    """``after`` without the items that its large containers share with ``before``."""
    if type(before) is not type(after):
        return after
    if type(after) in _CONTAINERS:
        return _new_items(before, after) if len(after) > _LARGE else after
    is_struct = isinstance(after, msgspec.Struct)
    changes = {
        name: _new_part(getattr(before, name), value)
        for name in (after.__struct_fields__ if is_struct else getattr(after, "__dataclass_fields__", ()))
        if type(value := getattr(after, name)) in _CONTAINERS and len(value) > _LARGE
    }
    if not changes:
        return after
    return msgspec.structs.replace(after, **changes) if is_struct else dataclasses.replace(after, **changes)


def _new_items(before: Any, after: Any) -> Any:
    if isinstance(after, dict):
        differs = map(operator.or_, _differ(before, after), _differ(before.values(), after.values()))
        return dict(itertools.compress(after.items(), differs))
    return type(after)(itertools.compress(after, _differ(before, after)))


def _differ(before: Iterable[object], after: Iterable[object]) -> Iterator[bool]:
    return itertools.chain(map(operator.is_not, before, after), itertools.repeat(True))


def _describe(error: Exception) -> str:
    """The error without values, which may come from a payload."""
    if not isinstance(error, msgspec.MsgspecError) or error.__cause__ is not None:
        return f"{type(error.__cause__ or error).__name__} when the state is written or read"
    text, at, path = str(error).rpartition(" - at `$") if " - at `$" in str(error) else (str(error), "", "")
    return (
        re.sub(r"^(Invalid (enum )?value|Object contains unknown field) .*", r"\1", text, flags=re.DOTALL) + at + path
    )
