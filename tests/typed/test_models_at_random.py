"""Seeded models from Pydantic's features and settings, recorded as a model, a subclass, a row and a dict."""

import dataclasses
import itertools
import json
import logging
import random
import uuid
from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal

import jsonschema
import pytest
import sqlmodel
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    SerializeAsAny,
    SkipValidation,
    WithJsonSchema,
    WrapValidator,
    computed_field,
    create_model,
)
from pydantic.alias_generators import to_camel
from sqlalchemy.orm import Session, registry

from tests.support.outbox import column
from zzol_relay.app.entrance import process_of
from zzol_relay.typed.schema import json_schema

UNDECLARED = "undeclared_value"
FORMS = ("model", "subclass", "row", "dict")
MODELS = 30


class Suit(Enum):
    HEARTS = "hearts"


ORDINARY = [
    (int, 10**30),
    (float, 0.1),
    (str, 'é"\n'),
    (bool, True),
    (int | None, None),
    (Decimal, Decimal("1.10")),
    (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
    (date, date(2026, 1, 2)),
    (timedelta, timedelta(seconds=90)),
    (uuid.UUID, uuid.UUID(int=7)),
    (Suit, Suit.HEARTS),
    (set[int], {1, 2}),
    (tuple[int, str], (1, "a")),
    (Sequence[int], (1, 2)),
    (dict[int, list[str]], {1: ["a"]}),
    (Annotated[int, PlainSerializer(str, return_type=str)], 2**60),
    (bytes, b"text"),
]
CHANGING = [
    (SecretStr, SecretStr("hunter2")),
    (Any, date(2026, 1, 2)),
    (Annotated[float, PlainSerializer(round, return_type=int)], 1.5),
]
CONTAINERS = [
    (lambda inner: inner, lambda value: value),
    (lambda inner: inner | None, lambda value: value),
    (lambda inner: inner | int, lambda value: value),
    (lambda inner: list[inner], lambda value: [value, value]),
    (lambda inner: Sequence[inner], lambda value: [value]),
    (lambda inner: dict[str, inner], lambda value: {"key": value}),
    (lambda inner: tuple[int, inner], lambda value: (1, value)),
]


class Table(sqlmodel.SQLModel, registry=registry()):
    pass


class Generated:
    """A model, and the same values in each of the ``FORMS``."""

    numbers = itertools.count()

    def __init__(self, chance, is_ordinary, depth=0):
        self.chance = chance
        self.name = f"Model{next(self.numbers)}"
        self.config = self.some_config(is_ordinary)
        self.makers = {"kind": lambda form: self.name}
        fields = {"kind": (Literal[self.name], self.name)}
        for number in range(chance.randint(1, 4)):
            name = f"field_{number}"
            if depth < 2 and chance.random() < 0.4:
                fields[name], self.makers[name] = self.some_inner_model(is_ordinary, depth)
            else:
                fields[name], value = chance.choice(ORDINARY if is_ordinary else ORDINARY + CHANGING * 2)
                self.makers[name] = lambda form, value=value: value
        if chance.random() < 0.3:
            fields["hidden"] = (str, Field("", exclude=True))
        base = type("Base", (BaseModel,), {"model_config": self.config} | self.some_computed_field())
        self.model = create_model(self.name, __base__=base, **fields)
        self.subclass = create_model("Sub", __base__=self.model, pin=(str, UNDECLARED))

    def as_subclass(self, value, handler):
        has_pin = isinstance(value, dict) and "pin" in value
        return self.subclass.model_validate_json(json.dumps(value), extra="ignore") if has_pin else handler(value)

    def some_config(self, is_ordinary):
        config = ConfigDict(extra=self.chance.choice(["ignore", "forbid"]), frozen=self.chance.random() < 0.3)
        if self.chance.random() < 0.4:
            config |= {"alias_generator": to_camel, "serialize_by_alias": True, "validate_by_name": True}
        if self.chance.random() < 0.3:
            config["ser_json_timedelta"] = "float"
        if not is_ordinary and self.chance.random() < 0.5:
            config["ser_json_bytes"] = "base64"
        return config

    def some_computed_field(self):
        def some_size(self) -> int:
            return 1

        return {"some_size": computed_field(some_size)} if self.chance.random() < 0.3 else {}

    def some_inner_model(self, is_ordinary, depth):
        inner = Generated(self.chance, is_ordinary, depth + 1)
        annotation = inner.model
        if self.chance.random() < 0.4:
            annotation = Generated(self.chance, is_ordinary, 2).model | annotation
            if self.chance.random() < 0.5:
                annotation = Annotated[annotation, Field(discriminator="kind")]
        elif self.chance.random() < 0.5:
            annotation = SerializeAsAny[annotation]
        elif self.chance.random() < 0.5:
            annotation = Annotated[SerializeAsAny[annotation], WrapValidator(inner.as_subclass)]
        elif not is_ordinary:
            # Pydantic cannot make the JSON Schema of this pair by itself.
            as_any = Annotated[SerializeAsAny[SkipValidation[annotation]], WithJsonSchema({"type": "object"})]
            annotation = self.chance.choice([SkipValidation[annotation], as_any])
        contain, fill = self.chance.choice(CONTAINERS)
        if self.chance.random() < 0.2:
            root = RootModel[contain(annotation)]
            return root, lambda form: root(fill(inner.make(form)))
        return contain(annotation), lambda form: fill(inner.make(form))

    def make(self, form):
        values = {name: make("model" if form == "model" else "subclass") for name, make in self.makers.items()}
        if form == "model":
            return self.model(**values, **{"hidden": UNDECLARED} if "hidden" in self.model.model_fields else {})
        if form == "subclass":
            return self.subclass(**values)
        if form == "dict":
            return self.make("model").model_dump(mode="json") | {"pin": "sent"}
        # The row's own schema says Any, so it writes each inner subclass whole.
        columns = dict.fromkeys([*values, "pin", "hidden"], Any)
        row = create_model("Row", __base__=Table, **columns)
        return row(**values, pin=UNDECLARED, hidden=UNDECLARED)


def declared_values(value):
    if isinstance(value, BaseModel):
        names = [name for name in type(value).model_fields if name not in ("pin", "hidden")]
        return "model", {name: declared_values(getattr(value, name)) for name in names}
    if isinstance(value, dict):
        return {key: declared_values(each) for key, each in value.items()}
    return list(map(declared_values, value)) if isinstance(value, list | tuple) else value


@dataclasses.dataclass
class Sent:
    text: bytes
    warnings: list


@pytest.mark.parametrize("is_ordinary", [True, False])
def test_what_is_declared_is_what_is_sent(plain, sqlite_engine, caplog, is_ordinary):
    generated = {f"type{seed}": Generated(random.Random(seed), is_ordinary) for seed in range(MODELS)}
    plain.declare("room", **{f"{name}.{form}": each.model for name, each in generated.items() for form in FORMS})
    types = process_of(plain).event_types
    schema = jsonschema.Draft7Validator(json_schema(types))

    def send(name, data):
        caplog.clear()
        with Session(sqlite_engine) as session, session.begin():
            plain.record(session, "room:A", name, data)
        (text,) = column(sqlite_engine, f"SELECT payload FROM zzol_outbox_event WHERE event_type = '{name}'")
        return Sent(text, [str(each.msg) for each in caplog.records if each.levelno == logging.WARNING])

    changed = 0
    for (type_, each), form in itertools.product(generated.items(), FORMS):
        name = f"{type_}.{form}"
        sent = send(name, each.make(form))
        assert UNDECLARED.encode() not in sent.text, name
        assert (b'"pin"' in sent.text) == (form == "dict" and each.config["extra"] == "ignore"), name
        if form in ("model", "subclass"):
            schema.validate({"room": {"event": {"type": name, "data": json.loads(sent.text)}}})
            is_same = declared_values(types.events["room"][name].read(sent.text)) == declared_values(each.make(form))
            has_warned = any("does not read back" in warning for warning in sent.warnings)
            assert is_same != has_warned, name
            changed += has_warned
        if is_ordinary:
            assert declared_values(types.events["room"][name].read(sent.text)) == declared_values(each.make("model"))
            assert len(sent.warnings) == (0 if form == "model" else 1), (name, sent.warnings)
    assert bool(changed) != is_ordinary
