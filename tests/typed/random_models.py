"""Generates random Pydantic models with matching values."""

import itertools
import json
import uuid
from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal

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
    field_serializer,
    model_serializer,
)
from pydantic.alias_generators import to_camel
from sqlalchemy.orm import registry

UNDECLARED = "undeclared_value"
FORMS = ("model", "subclass", "row", "dict")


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


def unchanged(value):
    """As a serializer, it makes Pydantic write each subclass whole."""
    return value


def field_unchanged(self, value):
    return value


def model_unchanged(self, handler):
    return handler(self)


class Generated:
    """A model, and the same values in each of the ``FORMS``."""

    numbers = itertools.count()

    def __init__(self, chance, is_ordinary, depth=0, *, with_serializers=True):
        self.chance = chance
        self.with_serializers = with_serializers
        self.name = f"Model{next(self.numbers)}"
        self.config = self.some_config(is_ordinary)
        self.makers = {"kind": lambda form: self.name}
        fields = {"kind": (Literal[self.name], self.name)}
        methods = self.some_computed_field()
        # All models share these names, so the secret of one is a public field of another.
        self.secret, *names = chance.sample([f"field_{number}" for number in range(5)], chance.randint(2, 5))
        for name in names:
            if depth < 2 and chance.random() < 0.4:
                annotation, self.makers[name] = self.some_inner_model(is_ordinary, depth)
                if self.wants_serializer():
                    methods[f"write_{name}"] = field_serializer(name, check_fields=False)(field_unchanged)
            else:
                annotation, value = chance.choice(ORDINARY if is_ordinary else ORDINARY + CHANGING * 2)
                self.makers[name] = lambda form, value=value: value
            fields[name] = (annotation, Field(**self.some_alias(name)))
        if chance.random() < 0.3:
            fields["hidden"] = (str, Field("", exclude=True, **self.some_alias("hidden")))
        if self.wants_serializer():
            methods["write"] = model_serializer(mode="wrap")(model_unchanged)
        base = type("Base", (BaseModel,), {"model_config": self.config} | methods)
        self.model = create_model(self.name, __base__=base, **fields)
        secrets = {self.secret: (str, Field(UNDECLARED, **self.some_alias(self.secret)))}
        if hidden := self.model.model_fields.get("hidden"):
            secrets["hidden"] = (str, Field(UNDECLARED, alias=hidden.alias))
        self.subclass = create_model("Sub", __base__=self.model, pin=(str, UNDECLARED), **secrets)

    def wants_serializer(self):
        return self.chance.random() < 0.25 and self.with_serializers

    def some_alias(self, name):
        return {"alias": name.upper()} if self.chance.random() < 0.5 and "serialize_by_alias" in self.config else {}

    def as_subclass(self, value, handler):
        has_pin = isinstance(value, dict) and "pin" in value
        return self.subclass.model_validate_json(json.dumps(value), extra="ignore") if has_pin else handler(value)

    def some_config(self, is_ordinary):
        config = ConfigDict(extra=self.chance.choice(["ignore", "forbid"]), frozen=self.chance.random() < 0.3)
        if self.chance.random() < 0.4:
            config |= {"serialize_by_alias": True, "validate_by_name": True}
            if self.chance.random() < 0.5:
                config["alias_generator"] = to_camel
        if self.chance.random() < 0.3:
            config["ser_json_timedelta"] = "float"
        if not is_ordinary and self.chance.random() < 0.5:
            config["ser_json_bytes"] = "base64"
        return config

    def some_computed_field(self):
        def some_size(self) -> int:
            return 1

        field = computed_field(some_size, **self.some_alias("some_size"))
        return {"some_size": field} if self.chance.random() < 0.3 else {}

    def some_inner_model(self, is_ordinary, depth):
        inner = Generated(self.chance, is_ordinary, depth + 1, with_serializers=self.with_serializers)
        annotation = inner.model
        is_validated = True
        if self.chance.random() < 0.4:
            annotation = (
                Generated(self.chance, is_ordinary, 2, with_serializers=self.with_serializers).model | annotation
            )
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
            is_validated = False
        if self.wants_serializer():
            annotation = Annotated[annotation, PlainSerializer(unchanged)]
        if self.with_serializers and not is_validated:
            # Nor can it for SkipValidation with a serializer.
            annotation = Annotated[annotation, WithJsonSchema({"type": "object"})]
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
            return self.make("model").model_dump(mode="json") | {"pin": UNDECLARED}
        # The row's own schema says Any, so it writes each inner subclass whole.
        values |= dict.fromkeys(["pin", "hidden", self.secret], UNDECLARED)
        return create_model("Row", __base__=Table, **dict.fromkeys(values, Any))(**values)
