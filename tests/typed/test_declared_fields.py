"""What is declared is what is sent: no dict, row or subclass gives a reader a field that the declared model hides."""

import dataclasses
import json
import traceback
import uuid
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple

import orjson
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    PlainValidator,
    RootModel,
    SecretStr,
    SerializeAsAny,
    SkipValidation,
    WrapValidator,
    computed_field,
    create_model,
    model_validator,
)
from sqlalchemy.orm import Session
from typing_extensions import TypeAliasType, TypedDict

from tests.support.outbox import column
from tests.support.private_fields import (
    ANN,
    AS_DICT,
    DEALER,
    HANDS,
    SEATS,
    SECRET,
    SORTED,
    Account,
    Dealer,
    Hand,
    Login,
    MappedRow,
    Seat,
    User,
    UserRow,
    row,
    sender,
)
from tests.support.typed_rows import Euros, Masked, Starred, sent
from tests.typed.recorders import RECORDERS
from zzol_relay import ConfigurationError, Event, InvalidEventError, PayloadTooLargeError
from zzol_relay.projections.timers import Timer, Timers
from zzol_relay.typed.declarations import EventTypes


class Strict(User, extra="forbid"):
    pass


@pytest.mark.parametrize("way", RECORDERS)
def test_recording_a_row_stores_only_the_declared_fields(plain, sqlite_engine, way):
    plain.declare("room", joined=User)
    with Session(sqlite_engine) as session, session.begin():
        RECORDERS[way](plain, session, Event("room:A", "joined", UserRow(name="ann")))
    query = "SELECT payload FROM zzol_outbox_event WHERE event_type = 'joined' UNION ALL SELECT payload FROM "
    assert column(sqlite_engine, query + "zzol_outbox_scheduled") == [b'{"name":"ann"}']


async def test_publishing_and_replying(plain, redis_client):
    plain.declare("room", joined=User)
    first = plain.publish_soon("room:A", "joined", ANN)
    await plain.publish(first.reply("joined", ANN), once=True)
    plain.publish_sync("room:A", "joined", UserRow(name="ann"))
    assert first.data is ANN
    assert [fields["data"] for _, fields in redis_client.xrange("zzol:{room:0}")] == ['{"name":"ann"}'] * 3


async def test_the_timer_of_a_projection(plain, redis_client):
    plain.declare("room", joined=User)
    timers = Timers("rooms", "room", plain.publish, failed=lambda what, error: None)
    await timers._fire("A", Timer(at=0, type="joined", data=ANN))
    assert redis_client.xrange("zzol:{room:0}")[0][1]["data"] == '{"name":"ann"}'


async def test_a_timer_leaves_out_the_private_fields_of_a_dataclass(plain, redis_client):
    timers = Timers("rooms", "room", plain.publish, failed=lambda what, error: None)
    await timers._fire("A", Timer(at=0, type="joined", data=row(name="ann", _deck=SECRET)))
    assert redis_client.xrange("zzol:{room:0}")[0][1]["data"] == '{"name":"ann"}'


def fragment(data):
    return orjson.Fragment(json.dumps(data))


UNVALIDATED = [dict, OrderedDict, fragment, lambda data: row(**data)]


@pytest.mark.parametrize("data", [ANN, UserRow(name="ann"), MappedRow("ann"), AS_DICT, fragment(AS_DICT)])
@pytest.mark.parametrize(
    "model",
    [
        User,
        Strict,
        RootModel[User],
        User | None,
        create_model("Hidden", __base__=User, password_hash=(str, Field("", exclude=True))),
    ],
)
def test_undeclared_and_excluded_keys_are_not_sent(model, data, caplog):
    assert sender(model)(data) == '{"name":"ann"}'
    assert not caplog.records


@pytest.mark.parametrize("form", UNVALIDATED)
def test_the_model_masks_and_converts_the_values(form):
    class Shown(BaseModel, serialize_by_alias=True, validate_by_name=True):
        count: int = Field(alias="n")
        validated: Masked
        serialized: Starred
        token: SecretStr
        private: str = Field("", exclude_if=bool)
        note: str = "none"

        @computed_field
        def double(self) -> int:
            return 2 * self.count

    data = dict.fromkeys(["private", "token", "serialized", "validated"], SECRET) | {"count": "4"}
    expected = '{"n":4,"validated":"h***","serialized":"h***","token":"**********","note":"none","double":8}'
    assert sender(Shown)(form(data)) == expected


def test_a_model_that_allows_extras_takes_them_only_from_a_dict():
    class Open(User, extra="allow", serialize_by_alias=True):
        pin: str = Field("", alias="code", exclude=True)

    assert sent(Open, AS_DICT | {"pin": "1", "code": "2"}) == AS_DICT
    assert sent(Open, UserRow(name="ann")) == {"name": "ann"}
    with pytest.raises(InvalidEventError, match="declares no model"):
        sent(Open, {"name": "ann", "friend": ANN})


def test_a_subclass_of_one_member_does_not_become_another():
    class Admin(BaseModel):
        name: str
        password_hash: str

    assert sender(User | Admin)(ANN) == '{"name":"ann"}'


class Pair(NamedTuple):
    number: int
    user: User


class Named(TypedDict):
    name: str


@dataclasses.dataclass
class Plain:
    name: str


class Other(BaseModel):
    password_hash: int


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (User, ANN, {"name": "ann"}),
        (list[User | None], [None, ANN], [None, {"name": "ann"}]),
        (Sequence[list[User]], [[ANN]], [[{"name": "ann"}]]),
        (dict[str, User], {"password_hash": ANN}, {"password_hash": {"name": "ann"}}),
        (tuple[Any, User], (AS_DICT, ANN), [AS_DICT, {"name": "ann"}]),
        (Pair, (1, ANN), [1, {"name": "ann"}]),
        (Named, ANN, {"name": "ann"}),
        (Plain, ANN, {"name": "ann"}),
        (Other | User, ANN, {"name": "ann"}),
        (list[Other] | list[User], [ANN], [{"name": "ann"}]),
        (SerializeAsAny[User], ANN, {"name": "ann"}),
        (SkipValidation[User], ANN, {"name": "ann"}),
        (RootModel[list[User]], [ANN], [{"name": "ann"}]),
        (Strict, AS_DICT, {"name": "ann"}),
        (User, AS_DICT, {"name": "ann"}),
        (list[User], iter([ANN]), [{"name": "ann"}]),
        (Pair, {"number": 1, "user": ANN}, [1, {"name": "ann"}]),
    ],
)
def test_inside_a_dict(annotation, value, expected):
    send = sender(create_model("Outer", inner=annotation))
    assert json.loads(send({"inner": value, "more": 1})) == {"inner": expected}


@pytest.mark.parametrize("value", [ANN, UserRow(name="ann"), MappedRow("ann")])
@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [
        (Any, lambda value: value),
        (Any, lambda value: {"a": [value]}),
        (Any, lambda value: Enum("Preset", {"FIRST": value}).FIRST),
        (Any, lambda value: [Enum("Preset", {"FIRST": (1, value)}).FIRST]),
        (dict, lambda value: value),
        (list, lambda value: [value]),
        (SerializeAsAny[BaseModel], lambda value: value),
        (SerializeAsAny[SkipValidation[User | None]], lambda value: value),
    ],
)
def test_an_object_without_a_declared_class_is_refused(annotation, wrap, value):
    model = create_model("Outer", inner=annotation)
    for data in ({"inner": wrap(value)}, row(inner=wrap(value)), model.model_construct(inner=wrap(value))):
        with pytest.raises(InvalidEventError):
            sender(model)(data)


class Player(User, frozen=True):
    password_hash: str = Field(SECRET, exclude=True)


@pytest.mark.parametrize("key", [Player(name="ann"), (1, Player(name="ann"))])
@pytest.mark.parametrize("annotation", [Any, dict, dict[Any, int]])
def test_an_object_as_a_key_is_refused(annotation, key):
    """Pydantic would write the key's ``str()``, which shows even excluded fields."""
    model = create_model("Outer", scores=annotation)
    for data in ({"scores": {key: 3}}, model(scores={key: 3})):
        with pytest.raises(InvalidEventError, match="declares no model"):
            sender(model)(data)


def test_an_enum_of_models_is_refused_beside_a_value_that_fits_only_as_json():
    model = create_model("Outer", id=str, inner=Any)
    with pytest.raises(InvalidEventError):
        sender(model)({"id": uuid.uuid4(), "inner": Enum("Preset", {"FIRST": ANN}).FIRST})


def test_enums_and_keys_with_plain_values_are_sent():
    preset = Enum("Preset", {"SMALL": (2, 3), "RED": "red"})
    model = create_model("Outer", inner=Any)
    assert sent(model, {"inner": {preset.RED: preset.SMALL, 7: 1}}) == {"inner": {"red": [2, 3], "7": 1}}


@pytest.mark.parametrize("value", [AS_DICT, UserRow(name="ann"), ANN])
def test_a_value_that_was_assigned_later(value):
    model = create_model("Outer", user=User)
    data = model(user=User(name="bob"))
    data.user = value
    assert sent(model, data) == {"user": {"name": "ann"}}
    assert data.user is value


@pytest.mark.parametrize("item", [Seat, Dealer | Seat, Annotated[Seat, AfterValidator(lambda it: Hand(name=it.name))]])
def test_a_serializer_gets_no_subclass(item):
    model = create_model("Table", seats=Annotated[list[item], SORTED])
    assert sent(model, model(seats=HANDS)) == {"seats": SEATS}


def test_a_subclass_does_not_become_another_member_of_a_list():
    model = create_model("Table", seats=list[Dealer] | list[Seat], winner=Dealer)
    assert sent(model, {"seats": HANDS[::-1], "winner": DEALER}) == {"seats": SEATS, "winner": DEALER}


@pytest.mark.parametrize("returned", [Annotated[list[Seat], SORTED], list, Any])
def test_a_computed_field_cannot_return_a_subclass(returned):
    class Table(BaseModel):
        @computed_field
        def seats(self) -> returned:
            return HANDS

    with pytest.raises(InvalidEventError):
        sender(Table)(Table())


Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


@pytest.mark.parametrize("form", UNVALIDATED)
@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (Cents, 2, "Shown.value would change again"),
        (Euros, 2000, "Shown.value would change again"),
        (list[create_model("Item", price=Cents)], [{"price": 2}], "Item.price would change again"),
        (Annotated[tuple[int, int], AfterValidator(lambda pair: pair[::-1])], [1, 2], "would change again"),
        (Annotated[int, PlainSerializer(lambda pin: "***")], 1234, "consumers couldn't read"),
        (Annotated[str, PlainSerializer(lambda text: {}[text])], SECRET, "KeyError was raised in <lambda>"),
        (Annotated[str, AfterValidator(lambda text: {}[text])], SECRET, "KeyError was raised in <lambda>"),
        (float | None, "NaN", "NaN"),
        (datetime, "2026-01-02T03:04:05", "no time zone"),
    ],
)
def test_what_consumers_would_misread_or_the_model_cannot_write_is_refused(annotation, value, reason, form):
    with pytest.raises(InvalidEventError, match=reason) as caught:
        sender(create_model("Shown", value=annotation))(form({"value": value}))
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_an_instance_that_would_change_again_is_refused_even_if_it_compares_equal():
    class Item(BaseModel):
        price: Cents

        def __eq__(self, other):
            return True

    basket = create_model("Basket", items=list[Item])
    for model, data in [(Item, Item(price=5)), (basket, basket(items=[Item(price=5)]))]:
        with pytest.raises(InvalidEventError, match=r"Item\.price would change again"):
            sent(model, data)


def test_a_validator_may_reorder_a_list():
    model = create_model("Invited", ids=Annotated[list[int], AfterValidator(lambda ids: list(set(ids)))])
    # These numbers collide in a small set, so each pass reverses them.
    for data in ({"ids": [7, 15, 7]}, model(ids=[7, 15, 7])):
        assert sorted(sent(model, data)["ids"]) == [7, 15]


@pytest.mark.parametrize(("annotation", "default"), [(Decimal, 0.1), (HttpUrl, "https://example.com")])
def test_a_default_that_only_pydantic_converts_is_no_change(annotation, default):
    model = create_model("Shown", id=int, value=(annotation, default))
    for data in (model(id=1), {"id": 1}):
        assert sent(model, data) == {"id": 1, "value": default}


@pytest.mark.parametrize("kind", [AfterValidator, PlainSerializer])
def test_a_default_that_the_application_would_change_is_refused(kind):
    model = create_model("Shown", price=(Annotated[Decimal, kind(lambda euros: euros * 100)], 5))
    with pytest.raises(InvalidEventError, match="would change again"):
        sent(model, model())


@pytest.mark.parametrize(
    ("annotation", "validator", "default"),
    [
        (list[str] | None, lambda tags: tags or [], Field(None)),
        (str, str.lower, Field("EN")),
        (str, str.lower, Field(default_factory=lambda: "EN")),
        (str | None, lambda text: text or None, Field("")),
        (str | int, int, Field("5")),
    ],
)
def test_an_unvalidated_default_is_no_reason_to_refuse(annotation, validator, default):
    model = create_model("Shown", id=int, value=(Annotated[annotation, AfterValidator(validator)], default))
    outer = create_model("Outer", items=list[model])
    expected = {"id": 1, "value": model(id=1).value}
    for data in (model(id=1), {"id": 1}):
        assert sent(model, data) == expected
        assert sent(outer, {"items": [data]}) == {"items": [expected]}


def test_the_refusal_names_the_settings_that_change_a_validators_result():
    cut = Annotated[str, AfterValidator(lambda text: text[:2])]
    model = create_model("Shown", __config__={"str_strip_whitespace": True}, preview=cut)
    with pytest.raises(InvalidEventError, match=r"Shown\.preview would change again.*str_strip_whitespace"):
        sent(model, {"preview": "a b"})


def test_sets_computed_fields_and_unvalidated_defaults_are_no_change():
    clock = iter(range(1000))

    class Shown(BaseModel):
        token: SecretStr
        seen: dict[str, Annotated[set[int], PlainSerializer(list)]]
        price: Decimal = 0

        @computed_field
        def tick(self) -> int:
            return next(clock)

    # These numbers collide in a small set, so their order depends on the order of insertion.
    for numbers in ([7, 15, 23], [23, 15, 7], [0, 8, 16, 7, 15]):
        assert set(sent(Shown, {"token": SECRET, "seen": {"a": numbers}})["seen"]["a"]) == set(numbers)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (str, uuid.UUID(int=0), str(uuid.UUID(int=0))),
        (dict[str, int], {1: 2}, {"1": 2}),
        (Annotated[datetime, Field(strict=True)], "2026-01-02T00:00:00Z", "2026-01-02T00:00:00Z"),
        (timedelta, timedelta(seconds=90), "PT1M30S"),
        (set[int], {1}, [1]),
    ],
)
def test_a_value_may_fit_in_python_or_as_json(annotation, value, expected):
    model = create_model("Shown", value=annotation, __config__=ConfigDict(extra="forbid"))
    assert sent(model, {"value": value, "pin": 1}) == {"value": expected}


def test_the_size_limit_applies_to_the_dump():
    types = EventTypes()
    types.declare("room", {"joined": User})
    event = Event("room:A", "joined")
    assert types.check(event, AS_DICT, 14) == b'{"name":"ann"}'
    with pytest.raises(PayloadTooLargeError):
        types.check(event, AS_DICT, 13)


def test_an_own_model_dump_applies_or_is_refused():
    class Hiding(Account):
        def model_dump(self, **options):
            return super().model_dump(**options, exclude={"password_hash"})

    for data in (Hiding(name="ann"), AS_DICT):
        assert sent(Hiding, data) == {"name": "ann"}
    for model, data in [(Account, Hiding(name="ann")), (create_model("Outer", a=Hiding), {"a": Hiding(name="ann")})]:
        with pytest.raises(InvalidEventError, match="model_dump"):
            sent(model, data)


class Scored(BaseModel):
    @computed_field(alias="topScore")
    def top(self) -> int:
        return 1


@pytest.mark.parametrize(
    ("inner", "message"),
    [
        (Login, "Login.password_hash is excluded.*give it a default"),
        (dataclasses.make_dataclass("Game", [("_deck", str)]), "Game._deck looks private"),
        (Scored, "Scored.top has the alias 'topScore'"),
        (pydantic.FutureDatetime, "Outer.inner must be in the future.*AwareDatetime"),
        (create_model("Auction", ends=pydantic.FutureDate | None), "Auction.ends must be in the future"),
        (Iterable[int], "Outer.inner is an Iterable.*use list"),
    ],
)
def test_models_that_cannot_be_declared(inner, message):
    with pytest.raises(ConfigurationError, match=message):
        sender(create_model("Outer", inner=list[inner]))


def test_a_tree_and_a_tagged_union():
    class Leaf(BaseModel):
        kind: Literal["leaf"] = "leaf"

    class Branch(BaseModel):
        kind: Literal["branch"] = "branch"
        pin: int = 0
        below: list[Annotated["Branch | Leaf", Field(discriminator="kind")]]

    class Marked(Leaf):
        pin: int = 7

    data = {"kind": "branch", "below": [{"kind": "branch", "pin": 1, "below": [Marked()]}]}
    assert json.loads(sender(Branch)(data))["below"] == [{"kind": "branch", "pin": 1, "below": [{"kind": "leaf"}]}]


def test_a_dict_may_hold_an_instance_of_a_discriminated_union():
    sale = create_model("Sale", kind=(Literal["sale"], "sale"), sizes=set[int], note=Starred, code=bytes)
    gift = create_model("Gift", kind=Literal["gift"])
    model = create_model("Outer", item=Annotated[sale | gift, Field(discriminator="kind")], seen=set[int])
    data = {"item": sale(sizes={1}, note=SECRET, code=b"a"), "seen": {2}}
    assert sent(model, data) == {"item": {"kind": "sale", "sizes": [1], "note": "h***", "code": "a"}, "seen": [2]}


def test_a_row_that_a_validator_moves_does_not_pass_by_its_attributes():
    class Shown(BaseModel):
        user: create_model("Open", name=str, __config__={"from_attributes": True})
        _move = model_validator(mode="before")(lambda data: {"user": data.get("owner") or data["user"]})

    with pytest.raises(InvalidEventError):
        sent(Shown, {"owner": create_model("Row", name=Starred)(name=SECRET)})


@pydantic.dataclasses.dataclass(config=ConfigDict(extra="forbid"))
class StrictDataclass:
    name: str


@pydantic.with_config(extra="forbid")
class StrictTypedDict(TypedDict):
    name: str


class OwnInit(Strict):
    def __init__(self, **values):
        super().__init__(**values)


@pytest.mark.parametrize("kind", [Strict, StrictDataclass, StrictTypedDict, OwnInit])
def test_readers_ignore_extra_fields(kind):
    types = EventTypes()
    types.declare("room", {"joined": create_model("Outer", inner=kind, __config__=ConfigDict(extra="allow"))})
    read = types.events["room"]["joined"].read(b'{"inner":{"name":"ann","new":1},"more":2}')
    assert read.model_dump() == {"inner": {"name": "ann"}, "more": 2}


def test_readers_remove_only_the_unknown_keys_of_a_union():
    def strict(name, **fields):
        return create_model(name, __base__=OwnInit, **fields)

    text = strict("Text", kind=Literal["text"], text=dict, price=Decimal)
    tagged = Annotated[text | strict("Other", kind=Literal["other"]), Field(discriminator="kind")]
    types = EventTypes()
    types.declare("room", {"a": tagged, "b": strict("Short") | strict("Long", rank=int)})
    read = types.events["room"]["a"].read(b'{"name":"","kind":"text","text":{"new":1},"price":"1.10","new":2}')
    assert (read.text, str(read.price)) == ({"new": 1}, "1.10")
    assert types.events["room"]["b"].read(b'{"name":"","rank":1,"new":2}').rank == 1


Tree = TypeAliasType("Tree", "int | list[Tree] | dict[str, Tree] | User")


@pytest.mark.extended
def test_data_as_deep_as_pydantic_reads():
    data = ANN
    for _ in range(195):
        data = [data]
    sent = sender(create_model("Deep", tree=Tree))({"tree": data})
    assert sent == '{"tree":' + "[" * 195 + '{"name":"ann"}' + "]" * 195 + "}"


@pytest.mark.parametrize(("annotation", "depth"), [(Tree, 210), (Any, 300)])
def test_the_refusal_of_deeper_data_names_the_nesting(annotation, depth):
    data = 1
    for _ in range(depth):
        data = [data]
    with pytest.raises(InvalidEventError, match="nested too deeply"):
        sender(create_model("Deep", tree=annotation))({"tree": data})


AS_ACCOUNT = BeforeValidator(Account.model_validate)
AS_IT_IS = PlainSerializer(lambda user: user)


class Polymorphic(BaseModel):
    model_config = {"polymorphic_serialization": True}
    name: str


class PolymorphicAccount(Polymorphic):
    password_hash: str = SECRET


@pytest.mark.parametrize(
    "annotation",
    [
        Annotated[SerializeAsAny[User], AS_ACCOUNT],
        SerializeAsAny[Annotated[User, AS_ACCOUNT]],
        Annotated[User, AS_ACCOUNT, AS_IT_IS],
        Annotated[Polymorphic, BeforeValidator(PolymorphicAccount.model_validate)],
        Annotated[SerializeAsAny[User], WrapValidator(lambda value, handler: value)],
        Annotated[SerializeAsAny[User], PlainValidator(Account.model_validate)],
        Annotated[User, PlainValidator(Account.model_validate), AS_IT_IS],
    ],
)
def test_a_subclass_that_a_validator_builds(annotation):
    model = create_model("Outer", user=annotation)
    for data in (model.model_construct(user=ANN), {"user": ANN}, {"user": UserRow(name="ann")}):
        assert sender(model)(data) == '{"user":{"name":"ann"}}'


@pytest.mark.parametrize("value", [ANN, UserRow(name="ann"), MappedRow("ann"), AS_DICT])
@pytest.mark.parametrize(
    "annotation",
    [SkipValidation[User], SerializeAsAny[SkipValidation[User]], Annotated[SkipValidation[User], AS_IT_IS]],
)
def test_a_field_that_is_not_validated(annotation, value):
    model = create_model("Lax", user=annotation)
    for data in ({"user": value}, model(user=value)):
        assert sender(model)(data) == '{"user":{"name":"ann"}}'


def joining_names(data):
    rest = {key: value for key, value in data.items() if key not in ("first", "last")}
    return rest | {"name": data["first"] + data["last"]} if "first" in data else rest


class Joining(BaseModel):
    name: str = "nobody"
    _join = model_validator(mode="before")(joining_names)


class StrictNamed(Joining, extra="forbid"):
    pass


class InTwoParts(BaseModel):
    first: str = "a"
    last: str = "nn"
    password_hash: str = SECRET


@pytest.mark.parametrize(
    ("model", "data"),
    [
        (Joining, InTwoParts()),
        (StrictNamed, {"first": "a", "last": "nn"}),
        (StrictNamed | Strict, {"first": "a", "last": "nn"}),
    ],
)
def test_a_default_does_not_replace_what_a_validator_makes_of_removed_keys(model, data):
    assert sender(model)(data) == '{"name":"ann"}'


def test_a_dict_stays_whole_in_a_union_that_declares_a_dict():
    model = create_model("Either", value=User | dict[str, str], pin=(SecretStr, SecretStr("1")))
    assert '"value":{"nick":"ann","colour":"red"}' in sender(model)(model(value={"nick": "ann", "colour": "red"}))
    assert SECRET not in sender(model)(model(value=ANN))
