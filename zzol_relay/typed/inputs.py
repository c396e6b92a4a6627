"""``InputReader`` parses untrusted client input into a model. It runs on the hub's event loop."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from zzol_relay.typed.finite import (
    has_non_finite,
    has_non_finite_hint,
    may_parse_as_non_finite,
    misspelled,
    non_finite_in,
)
from zzol_relay.typed.input_outline import Problem, outline_problems
from zzol_relay.typed.input_schema import InputSchema
from zzol_relay.typed.input_unions import shown_path
from zzol_relay.typed.shapes import Shapes

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails, SchemaValidator

_MAX_ERRORS = 200
"""Above this many errors, report only a summary. Pydantic formats all errors or none, and each one is expensive."""
_MAX_STRINGS = 500
"""The most strings to run ``misspelled`` on. Each costs about as much as validating a hundred values."""
_NOT_FINITE = "NaN and infinities are not allowed"


class InvalidInput(NamedTuple):
    problems: list[Problem]


class InputReader:
    """Validates client input. Accepted input produces the same model as Pydantic would."""

    def __init__(self, shapes: Shapes, where: str) -> None:
        from pydantic import ValidationError

        self._invalid = ValidationError
        schema = InputSchema(shapes, where)
        self._schema = schema
        self._finite = schema.validator(finite=True)
        self._any_numbers = schema.validator(finite=False) if schema.runs_code else None
        self._allowing = schema.allowing_non_finite

    def read(self, text: bytes) -> Any:
        """Return the validated model, or an ``InvalidInput``."""
        if problems := outline_problems(self._schema, text):
            return InvalidInput(problems)
        result = self._read(self._finite, text)
        if self._any_numbers is None:
            return result
        if type(result) is InvalidInput:
            # A non-finite number may come from the application: a default may be infinite, or a validator may turn
            # "unlimited" into infinity.
            has_such_a_number = any(each.message == _NOT_FINITE for each in result.problems)
            return self._read_if_harmless(self._any_numbers, text, result) if has_such_a_number else result
        # Check the result too: a validator may call float() itself, and a model with a custom __init__ bypasses the
        # hardened schema.
        is_suspect = has_non_finite_hint(text) and has_non_finite(result, self._allowing)
        if is_suspect and may_parse_as_non_finite(text):
            return self._read_if_harmless(self._any_numbers, text, InvalidInput([Problem((), _NOT_FINITE)]))
        return result

    def _read_if_harmless(self, any_numbers: SchemaValidator, text: bytes, refusal: InvalidInput) -> Any:
        """Accept the input if all its non-finite numbers come from the application. Otherwise return ``refusal``.

        Innocent strings such as "Adnan" and many UUIDs look as though they could be parsed as non-finite numbers. To
        rule them out, misspell them and validate again: they are harmless if the same non-finite numbers still appear.
        """
        if not may_parse_as_non_finite(text):
            return self._read(any_numbers, text)
        if text.count(b'"') > 2 * _MAX_STRINGS:
            return refusal
        harmless = misspelled(text)
        if may_parse_as_non_finite(harmless):
            return refusal
        try:
            expected = self._read(any_numbers, harmless)
        except Exception:
            # Application validators may raise any exception for a misspelled value.
            return refusal
        if type(expected) is InvalidInput:
            return refusal
        # has_non_finite() skips defaults, so use the finite-only validator to detect a non-finite default.
        has_own_number = has_non_finite(expected) or type(self._read(self._finite, harmless)) is InvalidInput
        if not has_own_number:
            return refusal
        result = self._read(any_numbers, text)
        is_harmless = type(result) is not InvalidInput and non_finite_in(result) == non_finite_in(expected)
        return result if is_harmless else refusal

    def _read(self, validator: SchemaValidator, text: bytes) -> Any:
        try:
            return validator.validate_json(text)
        except self._invalid as error:
            if error.error_count() > _MAX_ERRORS:
                return InvalidInput([Problem((), f"more than {_MAX_ERRORS} fields are unknown, missing or wrong")])
            errors = error.errors(include_url=False, include_context=False, include_input=False)
        return InvalidInput([_problem(each) for each in errors])


def _problem(error: ErrorDetails) -> Problem:
    message = _NOT_FINITE if error["type"] == "finite_number" else error["msg"]
    return Problem(shown_path(error["loc"]), message)
