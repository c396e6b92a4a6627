"""A handler gets the values and the classes that were committed, apart from masks. Otherwise the event is refused.

Each seed generates nested models and their data, as an instance, a dict, JSON text, a row, an unflushed ORM row, an
expired dataclass row and a forwarded input. The handler's object, and whether the event must be refused, are worked out
alongside, without Pydantic.
"""

import functools
import json
import operator
import random
import types
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import orjson
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr, create_model
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from zzol_relay import InboundEvent, InvalidEventError
from zzol_relay.testing import run_consumers
from zzol_relay.typed.declarations import EventTypes

SEEDS = 80
FORMS = ["instance", "dict", "json", "row", "table", "dataclass"]


class Base(DeclarativeBase):
    pass


class Stored(Base):
    __tablename__ = "stored"
    id: Mapped[int] = mapped_column(primary_key=True)


class Expired(MappedAsDataclass, Base):
    """Its only column that the models have is ``id``, which the flush expires."""

    __tablename__ = "expired"
    key: Mapped[int] = mapped_column(primary_key=True, init=False)
    id: Mapped[int] = mapped_column(init=False, server_default="7")
    __mapper_args__ = types.MappingProxyType({"eager_defaults": False})


class Leaf(NamedTuple):
    annotation: Any
    value: Any
    json: Any
    received: Any
    default: Any
    refused_as: tuple[str, ...] = ()
    validated_default: Any = None
    """What the validator makes of the default, if it changes it. It only gets a default that was sent."""


def exact(annotation, value, as_json, default):
    return Leaf(annotation, value, as_json, value, default)


def shuffled(items):
    return items[1:] + items[:1]


DAY = date(2026, 1, 2)
SOUND = [
    exact(int, 10**30, 10**30, 0),
    exact(bool, False, False, True),
    exact(str | None, None, None, "none"),
    exact(int | None, None, None, None),
    exact(Literal["on", "off"], "off", "off", "on"),
    exact(int | str, "7", "7", 0),
    exact(date | str, DAY, "2026-01-02", ""),
    exact(Decimal, Decimal("1.10"), "1.10", Decimal(0)),
    exact(datetime | None, datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00Z", None),
    exact(timedelta, timedelta(seconds=90), "PT90S", timedelta(0)),
    exact(uuid.UUID | None, uuid.UUID(int=7), str(uuid.UUID(int=7)), None),
    exact(frozenset[int], frozenset({7, 15}), [15, 7], frozenset()),
    exact(dict[int, tuple[int, str]], {1: (2, "a")}, {"1": [2, "a"]}, {}),
    # The validator runs when the event is recorded, and again when it is read.
    exact(Annotated[list[int], AfterValidator(shuffled)], [1, 2], [1, 2], []),
    Leaf(Annotated[str, AfterValidator(lambda text: text and "***")], "secret", "secret", "***", ""),
    Leaf(Annotated[str, PlainSerializer(lambda text: text and "###")], "secret", "secret", "###", ""),
    Leaf(Annotated[list[str] | None, AfterValidator(lambda tags: tags or [])], ["a"], ["a"], ["a"], None, (), []),
    Leaf(Annotated[str, AfterValidator(str.lower)], "DE", "DE", "de", "EN", (), "en"),
    Leaf(SecretStr | None, SecretStr("secret"), "secret", SecretStr("**********"), None),
]
AS_OBJECTS = ("instance", "dict", "row", "table", "dataclass")
UNSOUND = [
    Leaf(Annotated[int, AfterValidator(lambda euros: euros * 100)], 5, 5, None, 0, tuple(FORMS)),
    Leaf(Annotated[int, PlainSerializer(lambda cents: cents // 100)], 50_000, 50_000, None, 0, tuple(FORMS)),
    Leaf(str | date, DAY, "2026-01-02", "2026-01-02", "", AS_OBJECTS),
    Leaf(list[int] | set[int], {1}, [1], [1], [], AS_OBJECTS),
]
CONTAINERS = [
    (lambda inner: inner, lambda value: value),
    (lambda inner: inner | None, lambda value: value),
    (lambda inner: list[inner], lambda value: [value, value]),
    (lambda inner: dict[str, inner], lambda value: {"key": value}),
]


class Made(NamedTuple):
    data: Any
    expected: Any
    """What ``described`` must return for the handler's object."""
    is_refused: bool


def described(value):
    """Return the value with each class made visible, and with the fields that the event had."""
    if isinstance(value, BaseModel):
        return type(value), {name: described(each) for name, each in value}, value.model_fields_set
    if isinstance(value, dict):
        return {key: described(each) for key, each in value.items()}
    return list(map(described, value)) if isinstance(value, list) else (type(value), value)


class Tree:
    """A generated model. ``fields`` maps each name to a ``Leaf``, or to a nested tree and how to contain it."""

    def __init__(self, chance, depth=0):
        self.chance = chance
        self.is_change = chance.random() < 0.5
        self.fields = {}
        self.optional = set()
        self.constants = {"kind": f"tag{chance.getrandbits(40)}", "made": "by a factory"}
        definitions = {
            "kind": (Literal[self.constants["kind"]], self.constants["kind"]),
            "made": (str, Field(default_factory=lambda: "by a factory")),
            "id": (int | None, None),
        }
        for number in range(chance.randint(1, 4)):
            name = f"field_{number}"
            annotation, default = self.some_field(name, depth)
            if self.is_change or (number and chance.random() < 0.5):
                self.optional.add(name)
            definitions[name] = (annotation, Field(default if name in self.optional else ..., alias=name.upper()))
        self.model = create_model("Model", __config__={"serialize_by_alias": True}, **definitions)
        # An earlier member of a union with the same JSON is the one that consumers would get.
        self.twin = create_model("Twin", __base__=self.model) if depth and chance.random() < 0.15 else None

    def some_field(self, name, depth):
        if depth == 2 or self.chance.random() < 0.65:
            leaf = self.fields[name] = self.chance.choice(UNSOUND if self.chance.random() < 0.06 else SOUND)
            return leaf.annotation, leaf.default
        inner = Tree(self.chance, depth + 1)
        annotation = inner.model | inner.twin if inner.twin else inner.model
        contain, fill = self.chance.choice(CONTAINERS)
        self.fields[name] = (inner, fill)
        return contain(annotation) | None, None

    def make(self, form, *, is_whole=False):
        is_whole = is_whole or form not in ("dict", "json")
        given, expected, is_refused = {}, {}, False
        for name, field in self.fields.items():
            if name in self.optional and self.chance.random() < 0.4:
                default = field.default if isinstance(field, Leaf) else None
                is_sent = is_whole or not self.is_change
                if is_sent and isinstance(field, Leaf) and field.validated_default is not None:
                    default = field.validated_default
                expected[name] = described(default)
                continue
            made = self.make_field(field, form, is_whole)
            given[name], expected[name] = made.data, made.expected
            is_refused |= made.is_refused
        expected |= {name: described(value) for name, value in (self.constants | {"id": None}).items()}
        present = {*given, *self.constants} if self.is_change and not is_whole else set(expected)
        data = {name.upper(): value for name, value in given.items()}
        if form == "instance":
            data = (self.twin or self.model)(**data)
            is_refused |= self.twin is not None
        elif form == "row":
            data = types.SimpleNamespace(**given)
        elif form in ("table", "dataclass"):
            data = Stored() if form == "table" else Expired()
            vars(data).update(given)
        return Made(data, (self.model, expected, present), is_refused)

    def make_field(self, field, form, is_whole):
        if isinstance(field, Leaf):
            return Made(
                field.json if form == "json" else field.value, described(field.received), form in field.refused_as
            )
        inner, fill = field
        inner_form = form if form in ("instance", "json") else self.chance.choice(["instance", "dict", "row"])
        made = inner.make(inner_form, is_whole=is_whole)
        return Made(fill(made.data), fill(made.expected), made.is_refused)


async def test_a_handler_gets_what_was_committed(plain, sqlite_engine):
    Base.metadata.create_all(sqlite_engine)
    trees = {f"seed{seed}": Tree(random.Random(seed)) for seed in range(SEEDS)}
    plain.declare("room", **{name: tree.model for name, tree in trees.items()})
    any_model = functools.reduce(operator.or_, [tree.model for tree in trees.values()])
    expected, received, refused = {}, {}, []

    @plain.consumer("copy", stream="room", own_transaction=False)
    def copy(session, event: InboundEvent[any_model]):
        received[event.channel] = described(event.data)

    with Session(sqlite_engine) as session, session.begin():
        for name, tree in trees.items():
            for form in FORMS:
                channel = f"room:{name}-{form}"
                made = tree.make(form)
                data = orjson.Fragment(json.dumps(made.data)) if form == "json" else made.data
                if form in ("table", "dataclass"):
                    session.add(data)
                if made.is_refused:
                    with pytest.raises(InvalidEventError, match=r"would change again|would read it as"):
                        plain.record(session, channel, name, data)
                    refused.append(channel)
                    continue
                plain.record(session, channel, name, data)
                if form in ("table", "dataclass"):
                    session.flush()
                    made.expected[1]["id"] = described(data.id)
                expected[channel] = made.expected
    await run_consumers(plain, timeout=60)
    for channel, each in expected.items():
        assert received[channel] == each, channel
    assert SEEDS / 4 < len(refused) < len(expected) / 2


def test_a_forwarded_input_is_checked_like_a_recorded_event():
    refused = 0
    for seed in range(SEEDS):
        tree = Tree(random.Random(seed))
        declared = EventTypes()
        declared.declare("room", {"sent": tree.model})
        forward = declared.input_reader("room", None, "sent")
        made = tree.make("json")
        text = json.dumps(made.data).encode()
        if made.is_refused:
            with pytest.raises(InvalidEventError, match="would change again"):
                forward(text)
            refused += 1
        else:
            assert described(tree.model.model_validate_json(forward(text).text)) == made.expected, seed
    assert 0 < refused < SEEDS / 2
