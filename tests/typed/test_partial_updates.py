"""A model whose fields all have defaults describes a change, so a key that its input omits stays omitted."""

import dataclasses
import enum
from datetime import date
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field, PlainSerializer, RootModel, create_model, model_serializer, model_validator
from typing_extensions import TypedDict

from tests.support.private_fields import row
from tests.support.typed_rows import sent
from zzol_relay import InvalidEventError


class Change(BaseModel, frozen=True):
    nickname: str | None = None
    status: Literal["on", "off"] = "on"


PARTIAL = {"nickname": "Annie"}
WHOLE = {"nickname": "Annie", "status": "on"}


def test_tags_default_factories_and_what_a_validator_sets_are_written():
    class Tagged(Change, frozen=False):
        kind: Literal["change"] = "change"
        token: str = Field(default_factory=lambda: "abc")
        slug: str = ""
        seen: list[str] = []

        @model_validator(mode="after")
        def _fill(self):
            self.slug = ""
            self.seen[:] = [self.nickname]
            return self

    assert sent(Tagged, PARTIAL) == PARTIAL | {"kind": "change", "token": "abc", "slug": "", "seen": ["Annie"]}


def test_a_default_that_pydantic_converts_stays_omitted():
    class Size(enum.Enum):
        small = 8
        large = 0

    class Converted(Change, validate_default=True, use_enum_values=True):
        size: Size = Size.small
        sizes: list[Size] = [Size.small]
        offered: frozenset[Size] = (Size.large, Size.small)
        since: date = "2026-01-02"

    assert sent(Converted, PARTIAL) == PARTIAL
    assert sent(Converted, {"size": Size.small}) == {"size": 8}


@pytest.mark.parametrize(
    ("annotation", "fill"),
    [
        (dict[int, Change], lambda change: {"1": change}),
        (frozenset[Change], lambda change: [change]),
        (RootModel[list[Change]], lambda change: [change]),
        (TypedDict("Pair", {"a": int, "b": Change}), lambda change: {"b": change, "a": 1}),
        (dataclasses.make_dataclass("Box", [("change", Change)]), lambda change: {"change": change}),
    ],
)
def test_only_a_dict_stays_partial_at_any_depth(annotation, fill):
    model = create_model("Outer", inner=annotation, note=(str, ""))
    for given, expected in [(PARTIAL, PARTIAL), (Change(**PARTIAL), WHOLE), (row(**PARTIAL), WHOLE)]:
        assert sent(model, {"inner": fill(given)}) == {"inner": fill(expected), "note": ""}


def test_a_row_is_written_whole_with_its_json_column_beside_a_partial_dict():
    profile = create_model("Profile", settings=Change)
    model = create_model("Outer", before=profile, after=profile)
    data = {"before": row(settings=PARTIAL), "after": {"settings": PARTIAL}}
    assert sent(model, data) == {"before": {"settings": WHOLE}, "after": {"settings": PARTIAL}}


def test_a_model_serializer_still_gets_every_field():
    class Checked(Change):
        @model_serializer(mode="wrap")
        def _check(self, handler):
            written = handler(self)
            return written | {"is_on": written["status"] == "on"}

    assert sent(Checked, PARTIAL) == PARTIAL | {"is_on": True}


def test_changes_that_a_serializer_may_reorder_need_every_key():
    model = create_model("Outer", changes=Annotated[list[Change], PlainSerializer(lambda changes: changes[::-1])])
    assert sent(model, {"changes": [WHOLE]}) == {"changes": [WHOLE]}
    with pytest.raises(InvalidEventError, match=r"Change\.status can't be left out"):
        sent(model, {"changes": [PARTIAL, WHOLE]})
