"""``DataType`` parses and validates JSON against a model or a union of models."""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Union

import msgspec

from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.events.pydantic_models import is_model_class
from zzol_relay.typed.inputs import InputReader, InvalidInput
from zzol_relay.typed.model_rules import check_validates
from zzol_relay.typed.shapes import Shapes

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails, ValidationError

_MIN_PYDANTIC_VERSION = (2, 12)
"""The first Pydantic version that accepts ``extra="ignore"`` as an argument to a validation call."""
_UNKNOWN_KEY_ERRORS = ("extra_forbidden", "unexpected_keyword_argument")
"""The error types that models and dataclasses, respectively, report for unknown keys with ``extra="forbid"``."""
_MAX_PROBLEMS = 3
_MAX_PROBLEM_LENGTH = 150
_Location = Sequence[int | str]

# Keep the digits of decimal numbers, because a Decimal field reads them exactly.
_decode = msgspec.json.Decoder(float_hook=lambda digits: msgspec.Raw(digits.encode())).decode


def members_of(annotation: Any) -> tuple[Any, ...]:
    """Split a union like ``Roll | Cheer`` into ``(Roll, Cheer)``, unwrapping ``Annotated`` and ``type`` aliases."""
    if type(annotation).__name__ == "TypeAliasType":
        return members_of(annotation.__value__)
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        return members_of(arguments[0])
    if origin in (Union, UnionType):
        return tuple(member for each in arguments for member in members_of(each))
    return (NoneType if annotation is None else annotation,)


class DataType:
    """Validates JSON against a type annotation.

    An annotation of None means that there is no data. ``where`` is the prefix for ``ConfigurationError`` messages.
    """

    def __init__(self, annotation: Any, where: str) -> None:
        self.annotation = annotation
        self._where = where
        self.members = members_of(annotation)
        if not all(each is NoneType or is_model_class(each) for each in self.members):
            raise ConfigurationError(f"{where}: give a class of Pydantic's BaseModel, a union of such classes, or None")
        self.name = " | ".join("None" if each is NoneType else each.__name__ for each in self.members)
        _require_pydantic(where)
        from pydantic import PydanticUndefinedAnnotation, TypeAdapter, ValidationError

        self.validation_error = ValidationError
        self.adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        try:
            # Resolve forward references now, so that an incomplete model fails here instead of on its first event.
            self.adapter.rebuild()
        except PydanticUndefinedAnnotation as error:
            raise ConfigurationError(f"{where}: define {error.name} first, because {self.name} uses it") from None
        self.shapes = Shapes(self.adapter.core_schema)
        records = self.shapes.records
        check_validates(records, where)
        self._keys = {key for record in records for keys in record.keys.values() for key in keys}
        self._names = {name for each in records for name in (each.cls.__name__, *each.fields, *each.sent.values())}
        self._names |= {part for each in records for paths in each.paths.values() for path in paths for part in path}

    def read(self, text: bytes) -> Any:
        """Parse an event's data. Raise ``InvalidEventError``, naming fields but never values, if it is invalid."""
        try:
            return self._validate(text)
        except self.validation_error as error:
            refusal = self.convert_error(error)
        # Raise outside the except block to avoid chaining Pydantic's exception, which contains the values.
        raise refusal

    def convert_error(self, error: ValidationError) -> InvalidEventError:
        """Convert Pydantic's error into one that names fields but never values."""
        return self._error([self._without_values(each) for each in error.errors(include_input=False)])

    @functools.cached_property
    def read_input(self) -> Callable[[bytes], Any]:
        """The function that parses client input.

        Its errors go back to the client that sent the input, so they include the validators' own messages. The function
        is built when a hub requests it, so the cost falls neither on the first input nor on programs without inputs.
        """
        return functools.partial(self._read_input, InputReader(self.shapes, self._where))

    def _read_input(self, reader: InputReader, text: bytes) -> Any:
        result = reader.read(text)
        if type(result) is InvalidInput:
            raise self._error([_problem(each.path, each.message) for each in result.problems])
        return result

    def _validate(self, text: bytes) -> Any:
        try:
            return self.adapter.validate_json(text)
        except self.validation_error as error:
            problems = error.errors(include_input=False)
            unknown = [each["loc"] for each in problems if each["type"] in _UNKNOWN_KEY_ERRORS]
            if not unknown:
                raise
        # Retry without the unknown keys, because a newer release of the application may have added a field, and a model
        # doesn't read its own computed fields. In a union, one member's unknown key may be another member's field.
        kept = self._keys if "union" in self.shapes.kinds else ()
        with suppress(ValueError):
            return self.adapter.validate_json(_without_keys(text, unknown, kept))
        # As a last resort, ignore unknown keys everywhere. This also covers a model that a validator chooses at
        # runtime, but models with extra="allow" lose their extra fields.
        return self.adapter.validate_json(text, extra="ignore")

    def _without_values(self, problem: ErrorDetails) -> str:
        if problem["type"] == "json_invalid" and "recursion limit" in problem["msg"]:
            return "it is nested too deeply"
        # Hide dict keys, which are user data too: "hands.ann.0" becomes "hands.*.0".
        path = tuple(part if isinstance(part, int) or part in self._names else "*" for part in problem["loc"])
        # Pydantic stores a validator's or parser's message in "error", and an unknown discriminator value in "tag".
        context = problem.get("ctx", {})
        is_from_application = "url" not in problem
        may_quote_data = is_from_application or "error" in context or "tag" in context
        return _problem(path, f"is invalid ({problem['type']})" if may_quote_data else problem["msg"])

    def _error(self, problems: list[str]) -> InvalidEventError:
        listed_problems = [each[:_MAX_PROBLEM_LENGTH] for each in problems[:_MAX_PROBLEMS]]
        if len(problems) > _MAX_PROBLEMS:
            listed_problems.append(f"and {len(problems) - _MAX_PROBLEMS} more")
        return InvalidEventError("data", f"does not fit {self.name}: {'; '.join(listed_problems)}")


def _without_keys(text: bytes, locations: Iterable[_Location], kept: Collection[object]) -> bytes:
    """Remove the key at each of the locations that Pydantic has reported, unless its name is in ``kept``."""
    data = _decode(text)
    found = [(_value_at(data, path), key) for *path, key in locations if key not in kept]
    for owner, key in found:
        if isinstance(owner, dict):
            owner.pop(key, None)
    return msgspec.json.encode(data)


def _value_at(data: Any, path: _Location) -> Any:
    """Follow the path, skipping the labels of union members."""
    tagged = None
    for part in path:
        is_index = isinstance(data, list) and isinstance(part, int) and part < len(data)
        is_key = isinstance(data, dict) and isinstance(data.get(part), dict | list)
        # In {"kind": "text", "text": {...}}, the first "text" of the path is the tag of a discriminated union.
        if is_key and data is not tagged and part in data.values():
            tagged = data
        elif is_index or is_key:
            data = data[part]
    return data


def _problem(path: tuple[int | str, ...], message: str) -> str:
    return f"{'.'.join(map(str, path))}: {message}" if path else message


def _require_pydantic(where: str) -> None:
    is_usable = False
    with suppress(ImportError):
        from pydantic import VERSION

        is_usable = tuple(map(int, VERSION.split(".")[:2])) >= _MIN_PYDANTIC_VERSION
    if not is_usable:
        raise ConfigurationError(
            f"{where}: this needs Pydantic 2.12 or later; run pip install '.[typed]' in a clone of zzol-relay"
        )
