"""A union's member reaches consumers as the class that was recorded, or is refused."""

import enum
from collections import defaultdict
from collections.abc import Sequence
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated, Literal

import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, create_model

from tests.support.typed_rows import sent
from zzol_relay import InvalidEventError


class Deposit(BaseModel):
    amount: int


class Withdrawal(BaseModel):
    amount: int


class Bonus(Deposit):
    pass


class Note(BaseModel):
    text: str


Color = enum.StrEnum("Color", ["red"])
Level = enum.IntEnum("Level", ["low"])
Size = enum.Enum("Size", {"small": "s"})
HIDDEN_TAGS = [create_model(name, kind=(Literal[name], Field(name, exclude=True))) for name in ("A", "B")]


@pytest.mark.parametrize(
    ("annotation", "value", "classes"),
    [
        (Deposit | Withdrawal, Withdrawal(amount=1), "Withdrawal.*Deposit"),
        (list[Deposit | Bonus], [Deposit(amount=1), Bonus(amount=1)], "Bonus.*Deposit"),
        (HIDDEN_TAGS[0] | HIDDEN_TAGS[1], HIDDEN_TAGS[1](), "B.*A"),
        (Note | dict[str, str], {"text": "a"}, "dict.*Note"),
        (str | date, date(2026, 1, 2), "date.*str"),
        (Size | str, Size.small, "Size.*str"),
        (list[int] | set[int], {1}, "set.*list"),
        (dict[str | date, int], {date(2026, 1, 2): 1}, "date.*str"),
        (dict[Level | str, int], {Level.low: 1}, "Level.*str"),
        (dict[int | str, int], {1: 1}, "int.*str"),
        (dict[int | str, int], {1: 1, "1": 2}, "int.*str"),
        (dict[str | None, int], {None: 1}, "NoneType.*str"),
        (dict[int, int] | dict[str, int], {1: 1}, "int.*str"),
    ],
)
def test_a_member_that_would_change_its_class_is_refused(annotation, value, classes):
    model = create_model("Entry", value=annotation)
    for data in (model(value=value), {"value": value}):
        with pytest.raises(InvalidEventError, match=f"Entry.value is {classes}; .*Literal"):
            sent(model, data)


def test_the_declared_type_itself_may_be_such_a_union():
    assert sent(Deposit | Withdrawal, Deposit(amount=1)) == {"amount": 1}
    with pytest.raises(InvalidEventError, match="the data is Withdrawal"):
        sent(Deposit | Withdrawal, Withdrawal(amount=1))


MIXED = [Note(text="a"), Deposit(amount=1)]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Color | str, "red", "red"),
        (Color | str, Color.red, "red"),
        (int | Level, Level.low, 1),
        (Sequence[int] | str, (1,), [1]),
        (dict[str, int] | date, defaultdict(int), {}),
        (Decimal | float, 0, 0),
        (Literal["auto"] | float, 0, 0),
        (int | date, 1.0, 1),
        (int | date, Level.low, 1),
        (int | Level, 1, 1),
        (Level | int, 1, 1),
        (dict[int | str, int], {"1": 1, "a": 2}, {"1": 1, "a": 2}),
        (dict[int | date, int], {1: 1}, {"1": 1}),
        (dict, {1: 1}, {"1": 1}),
        (Annotated[date | str, PlainSerializer(lambda day: "***")], date(2026, 1, 2), "***"),
        (Annotated[list[Note | Deposit], PlainSerializer(lambda items: items[:1])], MIXED, [{"text": "a"}]),
        (
            Annotated[list[Note | Deposit], AfterValidator(lambda items: items[::-1])],
            MIXED,
            [{"text": "a"}, {"amount": 1}],
        ),
    ],
)
def test_masks_order_and_equivalent_types_are_no_change(annotation, value, expected):
    model = create_model("Entry", value=annotation)
    assert sent(model, model.model_construct(value=value)) == {"value": expected}


def test_an_int_may_be_the_default_of_a_union_without_int():
    model = create_model("Entry", value=(timedelta | date, 0))
    assert sent(model, model()) == {"value": 0}


def test_a_model_that_uses_enum_values_may_have_a_member_as_its_default():
    model = create_model("Entry", __config__={"use_enum_values": True}, value=(Size | str, Size.small))
    assert sent(model, model()) == {"value": "s"}
