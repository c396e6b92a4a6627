"""``InputReader``: reads what a client has sent as a model. It runs on the hub's event loop, and trusts nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from zzol_relay.typed.finite import has_non_finite, may_name_non_finite, names_non_finite
from zzol_relay.typed.input_outline import Problem, outline_problems
from zzol_relay.typed.input_schema import InputSchema
from zzol_relay.typed.input_unions import HIDDEN, TooAmbiguousError, one_input, shown_path

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails, SchemaValidator

_MAX_ERRORS = 200
"""Pydantic describes all errors or none, and each costs as much as many right values."""
_NOT_FINITE = "NaN and infinities are not allowed"


class Misfit(NamedTuple):
    problems: list[Problem]


class InputReader:
    """Gives the same models as Pydantic does with ``core_schema``."""

    def __init__(self, core_schema: object) -> None:
        from pydantic import ValidationError

        self._invalid = ValidationError
        schema = InputSchema(core_schema)
        self._schema = schema
        self._finite = schema.validator(finite=True)
        self._any_numbers = schema.validator(finite=False) if schema.runs_code else None

    def read(self, text: bytes) -> Any:
        """The model, or a ``Misfit``."""
        if problems := outline_problems(self._schema, text):
            return Misfit(problems)
        result = self._read(self._finite, text)
        if self._any_numbers is None:
            return result
        if type(result) is Misfit:
            # A default may be infinite, and a validator may turn "unlimited" into infinity.
            has_such_a_number = any(each.message == _NOT_FINITE for each in result.problems)
            if has_such_a_number and not names_non_finite(text):
                return self._read(self._any_numbers, text)
        # A validator may call float() itself, and a model with its own __init__ is read without the copied schema.
        elif may_name_non_finite(text) and has_non_finite(result) and names_non_finite(text):
            return Misfit([Problem((), _NOT_FINITE)])
        return result

    def _read(self, validator: SchemaValidator, text: bytes) -> Any:
        try:
            if not self._schema.is_recursive:
                return validator.validate_json(text)
            with one_input(len(text)):
                return validator.validate_json(text)
        except TooAmbiguousError:
            return Misfit(
                [Problem((), "too many levels could each be several members of a union; nest less, or send tags")]
            )
        except self._invalid as error:
            if error.error_count() > _MAX_ERRORS:
                return Misfit([Problem((), f"more than {_MAX_ERRORS} fields are unknown, missing or wrong")])
            errors = error.errors(include_url=False, include_context=False, include_input=False)
        shown = [each for each in errors if each["type"] != HIDDEN]
        return Misfit([_problem(each) for each in shown or errors])


def _problem(error: ErrorDetails) -> Problem:
    message = _NOT_FINITE if error["type"] == "finite_number" else error["msg"]
    return Problem(shown_path(error["loc"]), message)
