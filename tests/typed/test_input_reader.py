"""An input gives the model that Pydantic gives, but only with finite numbers, and a wrong one costs little."""

import dataclasses
import json
import math
import random
from collections import deque
from collections.abc import Sequence
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    OnErrorOmit,
    PlainValidator,
    RootModel,
    Secret,
    ValidationError,
    WrapValidator,
    create_model,
)
from typing_extensions import TypeAliasType, TypedDict

from zzol_relay import ConfigurationError, InvalidEventError
from zzol_relay.typed.data_type import DataType

calls = []
Counted = Annotated[int, BeforeValidator(lambda value: calls.append(value) or value)]
PADDING = {"padding": "." * 600}
"""Large inputs have a check of their own."""


@pytest.fixture(autouse=True)
def _no_calls_yet():
    calls.clear()


def read(annotation, data):
    return DataType(annotation, "inputs").read_input(json.dumps(data).encode())


def holding(annotation, default=...):
    return create_model("Holder", x=(annotation, default))


def nested(levels, leaf, **fields):
    for _ in range(levels):
        leaf = {**fields, "inner": leaf}
    return leaf


class Bid(BaseModel):
    x: float


class WithInit(Bid):
    def __init__(self, **fields):
        super().__init__(**fields)


class Extras(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, float]


@dataclasses.dataclass
class Plain:
    x: float


@pydantic.dataclasses.dataclass
class Checked:
    x: float


class Keys(TypedDict):
    x: float


class Pair(NamedTuple):
    x: float


@pytest.mark.parametrize(
    ("annotation", "shape"),
    [
        *[(each, '"?"') for each in (float, complex, float | None, int | float, Secret[float], RootModel[float])],
        *[(each[float], '["?"]') for each in (list, set, frozenset, tuple, deque, Sequence)],
        *[(each, '{"x":"?"}') for each in (Bid, WithInit, Extras, Plain, Checked, Keys, dict[str, float])],
        *[(each, '"[?]"') for each in (Json, Json[Any], Json[list], Json[list[float]])],
        (Pair, '["?"]'),
        (dict[float, int], '{"?":1}'),
        (Annotated[float, PlainValidator(float)], '"?"'),
        (Annotated[str, AfterValidator(lambda text: [float(text)])], '"?"'),
        (Annotated[float, BeforeValidator(lambda text: float(text.replace(",", "")))], '",?"'),
    ],
)
def test_numbers_that_are_not_finite_are_refused(annotation, shape):
    data_type = DataType(holding(annotation), "inputs")
    data_type.read_input(b'{"x":%b}' % shape.replace("?", "1.5").encode())
    for number in ("NaN", "\\u004eaN", "Infinity", "-Infinity", "1e999"):
        with pytest.raises(InvalidEventError, match="NaN and infinities are not allowed"):
            data_type.read_input(b'{"x":%b}' % shape.replace("?", number).encode())


@pytest.mark.parametrize(("annotation", "value"), [(float, "nan"), (complex, "1+infj"), (Json, "[NaN]")])
def test_no_validator_gets_such_a_number(annotation, value):
    with pytest.raises(InvalidEventError):
        read(holding(Annotated[annotation, AfterValidator(calls.append)]), {"x": value})
    assert calls == []


@pytest.mark.parametrize("amounts", [b'{"a":"NaN","a":1}', b'{"a":1e308}'])
def test_neither_a_repeated_key_nor_an_overflow_brings_such_a_number_to_a_validator(amounts):
    cents = Annotated[float, BeforeValidator(lambda value: float(value) * 100), AfterValidator(calls.append)]
    with pytest.raises(InvalidEventError, match="NaN and infinities"):
        DataType(holding(dict[str, cents]), "inputs").read_input(b'{"x":%b}' % amounts)
    assert calls == []


@pytest.mark.parametrize("kind", [float, Decimal])
@pytest.mark.parametrize("validators", [(), (AfterValidator(abs),)])
def test_a_model_may_allow_such_numbers(kind, validators):
    by_field = create_model("ByField", x=Annotated[kind, Field(allow_inf_nan=True), *validators], y=(float, 0))
    by_config = create_model("ByConfig", __config__={"allow_inf_nan": True}, x=Annotated[kind, "any", *validators])
    assert [read(model, {"x": "Infinity"}).x for model in (by_field, by_config)] == [math.inf] * 2
    with pytest.raises(InvalidEventError, match="y: NaN and infinities"):
        read(by_field, {"x": 1, "y": "NaN"})


def test_only_the_field_or_the_model_that_says_so_allows_such_numbers():
    parsed = Annotated[str, AfterValidator(float)]
    allowed = Annotated[float, Field(allow_inf_nan=True)]
    by_field = create_model("ByField", x=list[allowed], y=(parsed, 0), inner=(WithInit | None, None))
    by_config = create_model("ByConfig", __config__={"allow_inf_nan": True}, x=list[parsed], inner=holding(parsed))
    assert read(by_field, {"x": ["inf"], "y": "1"}).x == [math.inf]
    assert read(by_config, {"x": ["inf"], "inner": {"x": "1"}}).x == [math.inf]
    assert read(holding(RootModel[Annotated[allowed, AfterValidator(abs)]]), {"x": "inf"}).x.root == math.inf
    inner = {"inner": {"x": "nan"}}
    for model, data in ((by_field, {"y": "nan"}), (by_field, inner), (by_config, inner)):
        with pytest.raises(InvalidEventError, match="NaN and infinities"):
            read(model, {"x": []} | data)


@pytest.mark.parametrize("name", ["Adnan", "Infinity War", "550e8400-e29b-41d4-a716-446655440000"])
def test_another_string_is_not_blamed_for_an_infinity_of_the_application(name):
    before = Annotated[float, BeforeValidator(lambda value: math.inf if value is None else value)]
    after = Annotated[str | None, AfterValidator(lambda value: math.inf if value is None else float(value))]
    for limit in (before, after):
        model = create_model("Table", name=str, limit=limit, bid=(limit, 0))
        table = read(model, {"name": name, "limit": None})
        assert (table.name, table.limit) == (name, math.inf)
        with pytest.raises(InvalidEventError, match="NaN and infinities"):
            read(model, {"name": name, "limit": None, "bid": "inf"})
    assert read(holding(float, Field(math.inf, validate_default=True)), {"name": name}).x == math.inf


def test_many_strings_beside_such_a_number_are_refused_after_one_reading():
    model = create_model("Padded", count=Counted, x=float)
    with pytest.raises(InvalidEventError, match="NaN and infinities"):
        read(model, {"count": 1, "x": "nan", "padding": list(map(str, range(1000)))})
    assert calls == [1]


def test_the_application_keeps_its_own_infinities_and_its_model():
    unlimited = Annotated[float, BeforeValidator(lambda value: math.inf if value is None else value)]
    assert read(holding(unlimited), {"x": None, "info": 1}).x == math.inf
    assert read(holding(float, math.inf), {"name": "NaN"}).x == math.inf
    assert read(holding(float, Field(math.inf, validate_default=True)), {}).x == math.inf
    assert read(holding(float | str), {"x": "NaN"}).x == "NaN"
    assert read(Bid, {"x": 1}) == Bid(x=1)
    assert Bid.__pydantic_complete__
    assert Bid(x="inf").x == math.inf


@pytest.mark.parametrize(
    "annotation",
    [list[Counted], set[Counted], tuple[Counted, ...], deque[Counted], Sequence[Counted], dict[str, Counted]],
)
def test_the_first_wrong_item_ends_a_collection(annotation):
    items = dict.fromkeys(map(str, range(50)), "no") if annotation == dict[str, Counted] else ["no"] * 50
    with pytest.raises(InvalidEventError, match=r"x\.0: Input should be a valid integer"):
        read(holding(annotation), {"x": items})
    assert calls == ["no"]


class Add(BaseModel):
    op: Literal["add"]
    n: Counted = 0
    inner: "Add | Negate | int" = 0


class Negate(BaseModel):
    op: Literal["negate"]
    n: Counted = 0
    inner: "Add | Negate | int" = 0


@pytest.mark.parametrize(("tag", "most"), [({"op": "negate"}, 20), ({"op": "other"}, 2), ({"op": 1}, 2), ({}, 2)])
def test_the_levels_of_a_recursive_union_do_not_double_the_work(tag, most):
    """Only the outermost union, which isn't part of the cycle, tries both models."""
    with pytest.raises(InvalidEventError):
        read(Add | Negate, nested(10, "no", n=1, **tag))
    assert len(calls) <= most


class Group(BaseModel):
    op: Literal["group"] = "group"
    inner: "Group | Repeat | None" = None


class Repeat(Group):
    op: Literal["repeat"] = "repeat"


class Lists(BaseModel):
    inner: "list[Lists] | tuple[Lists, ...]"


class OneOrMany(BaseModel):
    inner: "OneOrMany | Annotated[list[OneOrMany], BeforeValidator(lambda value: [value])]"


class OneOrNamed(BaseModel):
    inner: "OneOrNamed | dict[str, OneOrNamed]"


@pytest.mark.parametrize(
    ("model", "advice"), [(Group, "Literal field"), (Lists, "Tag"), (OneOrMany, "Tag"), (OneOrNamed, "Tag")]
)
def test_a_union_whose_levels_would_double_the_work_is_refused_at_the_start(model, advice):
    with pytest.raises(ConfigurationError, match=f"inputs: .*{advice}"):
        read(model, {})


def test_a_function_may_choose_the_member_of_a_recursive_union():
    class Node(BaseModel):
        inner: Annotated[
            Annotated["Node | None", pydantic.Tag("one")] | Annotated[dict[str, "Node"], pydantic.Tag("named")],
            pydantic.Discriminator(lambda value: "named" if value and "inner" not in value else "one"),
        ]

    assert read(Node, {"inner": {"a": {"inner": None}}}).inner["a"].inner is None


def test_a_model_with_a_wrap_validator_may_share_a_union_with_a_list_of_itself():
    class Node(BaseModel):
        inner: "Node | list[Node] | None" = None

        @pydantic.model_validator(mode="wrap")
        @classmethod
        def _count(cls, value, handler):
            calls.append(value)
            return handler(value)

    data = {}
    for _ in range(10):
        data = {"inner": [{"inner": data}]}
    assert isinstance(read(Node, data).inner[0].inner, Node)
    assert len(calls) <= 31


def test_members_may_be_recursive_by_themselves():
    first, second = (create_model(name, **{name: pydantic.JsonValue}) for name in ("a", "b"))
    assert read(first | second, {"b": [[1]]}) == second(b=[[1]])


def test_an_input_may_have_to_be_in_the_future():
    with pytest.raises(InvalidEventError, match="should be in the future"):
        read(holding(pydantic.FutureDate), {"x": "2000-01-01"})


class Tree(BaseModel, extra="forbid"):
    name: str
    n: Counted = 0
    inner: "list[Tree] | Tree | None" = None


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (nested(190, {"name": ""}, n=1), "name: Field required"),
        ({"name": "", "n": 1} | dict.fromkeys(map(str, range(500))), "0: Extra inputs are not permitted"),
    ],
)
def test_a_large_input_with_a_wrong_outline_is_refused_before_pydantic_makes_errors(data, message):
    with pytest.raises(InvalidEventError, match=message):
        read(Tree, data)
    assert calls == []


def test_very_many_errors_are_not_described():
    with pytest.raises(InvalidEventError, match="more than 200 fields"):
        read(Extras, dict.fromkeys(map(str, range(201))))


def without_wrong_items(items, handler):
    try:
        return handler(items)
    except ValidationError as error:
        wrong = {each["loc"][0] for each in error.errors()}
        return handler([item for place, item in enumerate(items) if place not in wrong])


def test_a_wrap_validator_sees_all_errors_and_validators_run_once():
    tolerant = Annotated[list[int], WrapValidator(without_wrong_items)]
    assert read(holding(tolerant), {"x": ["a", 1, "b", 2]}).x == [1, 2]
    read(holding(list[Counted]), {"x": [1, 2], **PADDING})
    assert calls == [1, 2]


Words = TypeAliasType("Words", list[str])


class Strict(BaseModel, strict=True, str_to_upper=True, extra="forbid"):
    op: Literal["strict"]
    day: date | None = None
    first: Words = []
    second: Words = []
    padding: str = ""


class Renamed(BaseModel, validate_by_name=True):
    op: Literal["renamed", "other"] = "renamed"
    n: int = Field(validation_alias=AliasChoices("N", AliasPath("first", 0)))
    second: Words = []
    inner: list[OnErrorOmit["Renamed | Strict"]] | Keys | Plain | None = None


def random_data(chance, levels):
    options = {
        "op": ["strict", "renamed", "other", "add", "negate", 1],
        "n": [1, "2", "no"],
        "N": [1],
        "x": [1, "no"],
        "day": ["2026-01-01", 1],
        "first": [["1"], ["a"] * 30],
        "second": [["b"], [1]],
        "padding": [PADDING["padding"]],
    }
    data = {key: chance.choice(values) for key, values in options.items() if chance.random() < 0.55}
    if levels and chance.random() < 0.6:
        inner = random_data(chance, levels - 1)
        data["inner"] = chance.choice([inner, [inner], 1])
    return data


@pytest.mark.parametrize("annotation", [Strict | Renamed, Add | Negate, Strict | Renamed | Add | Bid | None])
def test_random_inputs_give_what_pydantic_gives(annotation):
    data_type = DataType(annotation, "inputs")
    chance = random.Random(1)
    texts = [json.dumps(random_data(chance, 5)).encode() for _ in range(300)]
    texts.append(json.dumps({"op": "strict", "day": "2026-01-01", "first": ["a"], **PADDING}).encode())
    for text in texts:
        try:
            expected = data_type.adapter.validate_json(text)
        except ValidationError:
            with pytest.raises(InvalidEventError):
                data_type.read_input(text)
        else:
            model = data_type.read_input(text)
            assert (model, model.model_fields_set) == (expected, expected.model_fields_set)
