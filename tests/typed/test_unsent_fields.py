"""A field of a row that is not sent never unmasks one that is."""

from typing import Annotated, Any, Literal

import pytest
import sqlmodel
from pydantic import BaseModel, BeforeValidator, Field, PlainSerializer, computed_field, create_model, model_validator

from tests.support.private_fields import SECRET, row, warnings_with
from tests.support.typed_rows import Masked, Starred, Table, sent

MASKED = {"email": "h***"}


class PrivacyRow(Table, table=True):
    is_shy: bool = sqlmodel.Field(True, primary_key=True)


class ProfileOwnerRow(Table, table=True):
    email: str = sqlmodel.Field(SECRET, primary_key=True)
    is_shy: bool | None = sqlmodel.Field(None, foreign_key="privacyrow.is_shy")
    privacy: PrivacyRow = sqlmodel.Relationship()

    @property
    def is_hidden(self):
        return True


class AccountRow(Table, table=True):
    email: str = sqlmodel.Field(SECRET, primary_key=True)
    note: str | None = sqlmodel.Field(None, exclude=True)
    is_shy: bool | None = sqlmodel.Field(None, exclude=True)


@pytest.mark.parametrize("mask", [Masked, Starred])
@pytest.mark.parametrize("exclude", [False, True])
@pytest.mark.parametrize(
    ("annotation", "note"), [(str, None), (int, "text"), (Annotated[str, BeforeValidator(str.strip)], None)]
)
def test_an_excluded_column_that_the_model_refuses(mask, exclude, annotation, note, caplog):
    model = create_model("Shown", email=mask, note=(annotation, Field("", exclude=exclude)))
    assert sent(model, AccountRow(note=note)) == MASKED
    # A mask may depend on that column.
    assert warnings_with("unmasked", caplog)


def test_the_columns_that_fit_still_decide_the_mask_of_each_row():
    class Shown(BaseModel):
        email: str
        note: str = Field("", exclude=True, max_length=1)
        is_shy: bool = Field(False, exclude=True)

        @model_validator(mode="after")
        def _hide(self):
            self.email = "" if self.is_shy else self.email
            return self

    rows = [AccountRow(email="open"), AccountRow(is_shy=True), AccountRow(is_shy=True, note="long")]
    data = sent(create_model("Outer", to=list[Shown]), row(to=rows))
    assert [each["email"] for each in data["to"]] == ["open", "", ""]


def test_a_refused_column_does_not_choose_another_member_of_a_union():
    members = create_model("Shown", email=Masked, note=(str, "")) | create_model("Open", email=str)
    assert sent(create_model("Outer", to=members), row(to=AccountRow())) == {"to": MASKED}


def test_a_refused_column_does_not_choose_another_member_beside_another_mask():
    members = create_model("Shown", email=Masked, note=(str, "")) | create_model("Open", email=str)
    model = create_model("Outer", email=Masked, to=list[members])
    data = row(email=SECRET, to=[AccountRow(), AccountRow(note="fits")])
    assert sent(model, data) == MASKED | {"to": [MASKED, MASKED]}


def test_a_refused_column_may_choose_the_member_that_masks():
    members = create_model("Open", email=str, note=(str, "")) | create_model("Shown", email=Masked)
    assert sent(create_model("Outer", to=members), row(to=AccountRow())) == {"to": MASKED}


@pytest.mark.parametrize(
    ("column", "declared", "value"),
    [
        (Annotated[str | None, PlainSerializer(lambda note: note or "")], str, None),
        (Any, create_model("Note", text=str), row(text=SECRET)),
    ],
)
def test_a_required_excluded_field_that_fits_only_as_the_row_writes_it(column, declared, value):
    data = create_model("Source", email=str, note=column)(email=SECRET, note=value)
    model = create_model("Shown", email=Masked, note=(declared, Field(exclude=True)))
    assert sent(model, data) == MASKED
    assert sent(create_model("Outer", to=list[model]), {"to": [data]}) == {"to": [MASKED]}


@pytest.mark.parametrize(("note", "email"), [("private", "h***"), ("public", "open")])
@pytest.mark.parametrize("is_public_first", [False, True])
def test_an_excluded_column_chooses_the_member_of_a_union(note, email, is_public_first):
    public = create_model("Public", email=str, note=(Literal["public"], Field("public", exclude=True)))
    private = create_model("Private", email=Masked, note=(Literal["private"], Field("private", exclude=True)))
    model = create_model("Outer", to=public | private if is_public_first else private | public)
    account = AccountRow(note=note, email=SECRET if note == "private" else email)
    assert sent(model, row(to=account)) == {"to": {"email": email}}


@pytest.mark.parametrize(
    ("name", "columns", "warns"),
    [
        ("privacy", {"privacy": PrivacyRow()}, True),
        ("privacy", {}, True),
        ("is_hidden", {}, True),
        ("is_shy", {}, False),
        ("metadata", {}, False),
        ("absent", {}, False),
    ],
)
def test_an_excluded_field_that_cannot_be_read_from_the_row_is_reported(name, columns, warns, caplog):
    model = create_model("Shown", email=Masked, **{name: (Any, Field(None, exclude=True))})
    assert sent(model, ProfileOwnerRow(**columns)) == MASKED
    assert bool(warnings_with("unmasked", caplog)) == warns


class WithoutMask(BaseModel):
    email: str
    is_hidden: bool = Field(False, exclude=True)


class WithoutMaskInSqlModel(sqlmodel.SQLModel):
    email: str
    is_hidden: bool = sqlmodel.Field(False, exclude=True)


class WithValidator(WithoutMask):
    @model_validator(mode="after")
    def _mask(self):
        return self


class WithComputedField(WithoutMask):
    @computed_field
    def hidden(self) -> bool:
        return self.is_hidden


class WithPostInit(WithoutMask):
    def model_post_init(self, context):
        pass


class WithInit(WithoutMask):
    def __init__(self, **fields):
        super().__init__(**fields)


class WithDump(WithoutMask):
    def model_dump(self, **options):
        return super().model_dump(**options)


@pytest.mark.parametrize(
    ("model", "warns"),
    [
        (WithoutMask, False),
        (WithoutMaskInSqlModel, False),
        (create_model("Listed", __base__=WithoutMask, tags=(list[str] | None, Field(default_factory=list))), False),
        (WithValidator, True),
        (WithComputedField, True),
        (WithPostInit, True),
        (WithInit, True),
        (WithDump, True),
        (create_model("Serialized", __base__=WithoutMask, email=Starred), True),
        (create_model("Derived", __base__=WithoutMask, note=(str, Field(default_factory=lambda data: ""))), True),
        (Annotated[WithoutMask, BeforeValidator(lambda data: data)], True),
        (WithoutMask | WithoutMaskInSqlModel, True),
    ],
)
def test_an_unread_field_is_reported_only_if_the_model_may_have_a_mask(model, warns, caplog):
    sent(model, ProfileOwnerRow())
    assert bool(warnings_with("not a loaded column", caplog)) == warns
