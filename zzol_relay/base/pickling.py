"""Lets a dataclass load pickles that were written before it got its last fields."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, TypeVar

T = TypeVar("T")


def unpickle_with_defaults(cls: type[T]) -> type[T]:
    """Decorate a frozen dataclass with slots.

    Its pickle is a list of values, so a shorter one would leave fields unset.
    """
    # Some versions of Python replace a __setstate__ that the class defines itself.
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(instance: Any, state: Sequence[object]) -> None:
    for index, field in enumerate(dataclasses.fields(instance)):
        if index < len(state):
            object.__setattr__(instance, field.name, state[index])
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default)
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default_factory())
