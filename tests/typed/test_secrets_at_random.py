"""No value that a class hides is ever sent, and none that the declared model shows is lost.

Each seed generates nested models with aliases, unions, masks and secrets, and data that mixes dicts, instances and
rows. The expected JSON is built alongside, without Pydantic.
"""

import json
import random
from typing import Annotated, Any, Literal, NamedTuple

import orjson
import pytest
import sqlmodel
from pydantic import AfterValidator, Field, PlainSerializer, SecretStr, SerializeAsAny, create_model
from sqlalchemy.orm import registry

from tests.support.private_fields import SECRET, row, sender
from zzol_relay import InvalidEventError

SEEDS = 60
OMITTED = object()
HIDDEN = [
    (SecretStr, "**********"),
    (Annotated[str, AfterValidator(lambda text: "***")], "***"),
    (Annotated[str, PlainSerializer(lambda text: "###")], "###"),
    (str, OMITTED),
]
CONTAINERS = [
    (lambda inner: inner, lambda make: make()),
    (lambda inner: inner | None, lambda make: make()),
    (lambda inner: list[inner], lambda make: [make(), make()]),
    (lambda inner: dict[str, inner], lambda make: {"key": make()}),
]
RAW_FORMS = ["dict", "dataclass", "model row", "table"]
FORMS = [*RAW_FORMS, "instance", "subclass"]


class Column(NamedTuple):
    key: str
    make: Any
    """Returns a value, given the forms that nested objects may take."""
    expected: Any


class Tree:
    """A generated model, with its expected JSON."""

    def __init__(self, chance, depth=0):
        self.chance = chance
        self.has_lapsing_mask = False
        self.children = []
        tag = f"tag{chance.getrandbits(40)}"
        self.columns = {"kind": Column("kind", lambda forms: tag, tag)}
        fields = {"kind": (Literal[tag], ...)}
        for number in range(chance.randint(1, 4)):
            name = f"field_{number}"
            key = chance.choice([name, name.upper()])
            annotation, make, expected = self.some_field(depth)
            options = {"default": "", "exclude": True} if expected is OMITTED else {}
            fields[name] = (annotation, Field(alias=key, **options))
            self.columns[name] = Column(key, make, expected)
        config = {"serialize_by_alias": True, "extra": chance.choice(["ignore", "forbid"])}
        self.model = create_model("Shown", __config__=config, **fields)
        self.expected = {each.key: each.expected for each in self.columns.values() if each.expected is not OMITTED}

    def some_field(self, depth):
        kind = self.chance.choice(["public", "hidden", "nested"] if depth < 2 else ["public", "hidden"])
        if kind == "public":
            value = self.chance.choice([self.chance.getrandbits(70), 'é"', [1.5, None]])
            return list[float | None] if isinstance(value, list) else type(value), lambda forms: value, value
        if kind == "hidden":
            annotation, expected = self.chance.choice(HIDDEN)
            return annotation, lambda forms: SECRET, expected
        inner = Tree(self.chance, depth + 1)
        self.children.append(inner)
        union = Tree(self.chance, 2).model | inner.model
        tagged = Annotated[union, Field(discriminator="kind")]
        annotation = self.chance.choice([inner.model, SerializeAsAny[inner.model], union, tagged])
        contain, fill = self.chance.choice(CONTAINERS)
        return contain(annotation), lambda forms: fill(lambda: inner.make(forms)), fill(lambda: inner.expected)

    def make(self, forms):
        form = self.chance.choice(forms)
        is_validated = form in ("instance", "subclass")
        inner_forms = ["instance", "subclass"] if is_validated else forms
        by_name = {name: each.make(inner_forms) for name, each in self.columns.items()}
        by_key = {self.columns[name].key: value for name, value in by_name.items()}
        match form:
            case "dict":
                return by_key | {"pin": SECRET, "_deck": SECRET}
            case "instance":
                return self.model(**by_key)
            case "subclass":
                return create_model("Subclass", __base__=self.model, pin=(str, SECRET))(**by_key)
            case "dataclass":
                return row(**by_name, pin=SECRET)
            case "table":
                return table_row(by_name | {"pin": SECRET})
        fields = dict.fromkeys(by_name, Any) | {"pin": (str, SECRET)}
        if form == "masking row":
            # Only the row's own class hides this column, although the declared model sends it.
            name = self.chance.choice([name for name, each in self.columns.items() if each.expected is not OMITTED])
            masked = Annotated[Any, PlainSerializer(lambda value: "")]
            fields[name] = self.chance.choice([masked, (Any, Field(exclude=True))])
            self.has_lapsing_mask = True
        return create_model("Row", **fields)(**by_name)

    def must_be_refused(self):
        return self.has_lapsing_mask or any(each.must_be_refused() for each in self.children)


def table_row(values):
    class Table(sqlmodel.SQLModel, registry=registry()):
        id: int = sqlmodel.Field(1, primary_key=True)

    columns = {name: (Any, sqlmodel.Field(sa_type=sqlmodel.JSON)) for name in values}
    return create_model("TableRow", __base__=Table, __cls_kwargs__={"table": True}, **columns)(**values)


@pytest.mark.parametrize("first_seed", range(0, SEEDS, 20))
def test_exactly_what_the_model_shows_is_sent(first_seed):
    refused = 0
    for seed in range(first_seed, first_seed + 20):
        tree = Tree(random.Random(seed))
        send = sender(tree.model)
        plain = tree.make(["dict"])
        for data in (plain, orjson.Fragment(json.dumps(plain)), tree.make(RAW_FORMS), tree.make(FORMS)):
            assert json.loads(send(data)) == tree.expected, seed
        data = tree.make([*RAW_FORMS, "masking row"])
        if tree.must_be_refused():
            refused += 1
            with pytest.raises(InvalidEventError, match="define it on the declared model"):
                send(data)
        else:
            assert json.loads(send(data)) == tree.expected, seed
    assert refused
