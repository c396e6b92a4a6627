"""Encode and decode a projection's states as JSON, and check that each new state could be decoded again.

The ``max_length`` of a state and of its top-level fields is checked separately, because validation reads only the new
items of a large container (see ``new_parts``).
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
import msgspec.inspect

from zzol_relay.base.background.user_code import CALLBACK_ERRORS
from zzol_relay.projections.new_parts import ChangedFields, new_part

S = TypeVar("S")

_ENCODER = msgspec.json.Encoder()


@dataclasses.dataclass(frozen=True, slots=True)
class InvalidState:
    """A saved state that can't be decoded. It is preserved unchanged in later snapshots."""

    saved: bytes
    error: str


@dataclasses.dataclass(frozen=True, slots=True)
class ValidationErrors:
    """Validation failures to report to operators.

    ``set_aside`` counts undecodable states, and ``refused`` counts rejected events. ``key`` and ``error`` describe one
    example.
    """

    set_aside: int
    refused: int
    key: str
    error: str


class StateType(Generic[S]):
    """Encodes, decodes and validates states. ``restore`` is the application's hook for decoded states."""

    def __init__(self, state: type[S], restore: Callable[[S], S] | None) -> None:
        self._decoder = msgspec.json.Decoder(state)
        self._restore = restore
        self._fields = ChangedFields.of(state)
        self._length_limits = length_limits_of(state)
        self._changes_on_load = False
        """Whether loading has changed the JSON of any state, as it does with 30 in a ``float`` field."""

    def encode(self, state: S | InvalidState | None) -> bytes:
        """Return the state as JSON, or b'' for None."""
        if isinstance(state, InvalidState):
            return state.saved
        return b"" if state is None else _ENCODER.encode(state)

    def decode(self, saved: bytes) -> S | InvalidState:
        try:
            state = self._decoder.decode(saved)
            self._compare(saved, state)
            if self._restore is not None:
                state = self._restore(state)
                self._compare(saved, state)
            return state
        except CALLBACK_ERRORS as error:
            return InvalidState(saved, _describe(error))

    def reloaded(self, state: S) -> S | None:
        """Return the state as it would be decoded from a snapshot, or None if that wouldn't change its JSON.

        This doesn't call ``restore``, which may have side effects.
        """
        return self._decoder.decode(_ENCODER.encode(state)) if self._changes_on_load else None

    def validation_error(self, before: S | None, after: S | None) -> str | None:
        """Return the reason why ``after`` couldn't be loaded from a snapshot, or None if it is valid.

        ``before`` must be valid, because the parts that the two states share may be skipped.
        """
        if after is None or after is before:
            return None
        try:
            if any(limit.is_exceeded_by(after) for limit in self._length_limits):
                # Validate the whole state, because the limit may belong to another member of a union.
                self._validate(self._decoder, after)
            elif self._fields is not None and type(before) is type(after) is self._fields.owner:
                self._validate(self._fields.decoder, self._fields.between(before, after))
            else:
                self._validate(self._decoder, new_part(before, after))
        except Exception:
            # Validate the whole state before rejecting it: a part alone may fail, for example by having too few items.
            try:
                self._validate(self._decoder, after)
            except Exception as error:
                return _describe(error)
        return None

    def _validate(self, decoder: msgspec.json.Decoder[Any], value: object) -> None:
        saved = _ENCODER.encode(value)
        self._compare(saved, decoder.decode(saved))

    def _compare(self, saved: bytes, loaded: object) -> None:
        if self._changes_on_load:
            return
        try:
            self._changes_on_load = _ENCODER.encode(loaded) != saved
        except Exception:
            # Only timers depend on the comparison, so it must not make a state invalid.
            self._changes_on_load = True


def is_other_type(invalid_states: Mapping[str, InvalidState], valid_count: int) -> bool:
    """Return whether the errors suggest that the snapshot has a different state type, not just a few bad values."""
    errors = [invalid.error for invalid in invalid_states.values()]
    if len(errors) <= valid_count:
        return False
    return len(errors) > 1 or "missing required field" in errors[0] or " - at `$" not in errors[0]


def _describe(error: BaseException) -> str:
    """Describe the error without quoting any values, since they may come from an event payload."""
    if not isinstance(error, msgspec.MsgspecError) or error.__cause__ is not None:
        return f"{type(error.__cause__ or error).__name__} when the state is written or read"
    text, at, path = str(error).rpartition(" - at `$") if " - at `$" in str(error) else (str(error), "", "")
    return (
        re.sub(r"^(Invalid (enum )?value|Object contains unknown field) .*", r"\1", text, flags=re.DOTALL) + at + path
    )


class LengthLimit(NamedTuple):
    """The ``max_length`` of the container in ``field``, or of the state itself if ``field`` is empty."""

    field: str
    max_length: int

    def is_exceeded_by(self, state: object) -> bool:
        value = getattr(state, self.field, None) if self.field else state
        return isinstance(value, dict | list | tuple) and len(value) > self.max_length


def length_limits_of(state: Any) -> tuple[LengthLimit, ...]:
    """Return the limits that the type ``state`` declares."""
    try:
        return tuple(_limits(msgspec.inspect.type_info(state), ""))
    except Exception:
        # msgspec can decode some types that it can't inspect, and those must not stop the projection.
        return ()


def _limits(type_: msgspec.inspect.Type, field: str) -> Iterator[LengthLimit]:
    if isinstance(type_, msgspec.inspect.Metadata):
        yield from _limits(type_.type, field)
    elif isinstance(type_, msgspec.inspect.UnionType):
        for member in type_.types:
            yield from _limits(member, field)
    elif isinstance(type_, msgspec.inspect.StructType | msgspec.inspect.DataclassType) and not field:
        for each in type_.fields:
            yield from _limits(each.type, each.name)
    elif isinstance(type_, msgspec.inspect.CollectionType | msgspec.inspect.DictType) and type_.max_length is not None:
        yield LengthLimit(field, type_.max_length)
