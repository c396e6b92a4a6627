"""A row goes through its declared model: its validators and serializers apply, and its relationships are sent."""

import json
import types
import uuid
from typing import Annotated, Any, Literal, Optional

import msgspec
import pytest
import sqlalchemy
import sqlmodel
from django.db.models import Manager
from django.utils.functional import SimpleLazyObject
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    SerializeAsAny,
    create_model,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from sqlalchemy import create_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
)
from typing_extensions import TypedDict

from tests.support.outbox import column
from tests.support.private_fields import SECRET, row, sender
from tests.support.typed_rows import Masked, Starred, Table, sent
from zzol_relay import InvalidEventError


class GameRow(Table, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    players: list["PlayerRow"] = sqlmodel.Relationship(back_populates="game")


class PlayerRow(Table, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    email: str = SECRET
    cards: list[str] = sqlmodel.Field([SECRET], sa_type=sqlalchemy.JSON)
    rating: float = float("inf")
    game_id: int | None = sqlmodel.Field(None, foreign_key="gamerow.id")
    game: Optional[GameRow] = sqlmodel.Relationship(back_populates="players")  # noqa: UP045 - for older SQLModel


class PublicPlayer(BaseModel):
    id: int
    email: str
    cards: Any

    @field_validator("email")
    @classmethod
    def _mask(cls, email):
        return email[0] + "***"

    @model_validator(mode="after")
    def _hide(self):
        self.cards.clear()
        return self


PLAYERS = [{"id": number, "email": "h***", "cards": []} for number in (1, 2)]


def game():
    return GameRow(id=1, players=[PlayerRow(id=1), PlayerRow(id=2)])


def game_model(players, default=(), **options):
    return create_model("Game", id=int, players=(players, default), **options)


def test_validators_mask_a_recorded_row_and_do_not_change_it(plain, sqlite_engine):
    plain.declare("room", joined=PublicPlayer)
    player = PlayerRow(id=1, rating=0)
    with Session(sqlite_engine) as session, session.begin():
        plain.record(session, "room:A", "joined", player)
    (payload,) = column(sqlite_engine, "SELECT payload FROM zzol_outbox_event")
    assert json.loads(payload) == PLAYERS[0]
    assert player.cards == [SECRET]


@pytest.mark.parametrize("model", [PublicPlayer | None, RootModel[PublicPlayer], game_model(Any, ...) | PublicPlayer])
def test_other_declarations(model):
    assert sent(model, PlayerRow(id=1, rating=0)) == PLAYERS[0]


class Contact(Table):
    email: Masked = sqlmodel.Field(primary_key=True)


class ContactRow(Contact, table=True):
    pin: str = SECRET


@pytest.mark.parametrize("to", [Contact, SerializeAsAny[Contact], create_model("Open", email=str, pin=str) | Contact])
def test_a_table_that_inherits_from_the_model_is_validated(to):
    data = ContactRow(email=SECRET)
    assert sent(Contact, data) == {"email": "h***"}
    outer = create_model("Outer", to=list[to])
    for each in (outer(to=[data]), {"to": [data]}, row(to=[data])):
        assert sent(outer, each) == {"to": [{"email": "h***"}]}
    assert data.email == SECRET


def test_any_object_with_attributes_is_a_row():
    class Base(DeclarativeBase):
        pass

    class Member(Base):
        __tablename__ = "member"
        email: Mapped[str] = mapped_column(primary_key=True)

    for data in (Member(email=SECRET), types.SimpleNamespace(email=SECRET, pin=SECRET)):
        assert sent(Contact, data) == {"email": "h***"}


class Slotted(msgspec.Struct):
    email: str = SECRET
    is_shy: bool = True


@pytest.mark.parametrize(
    "data",
    [Slotted(), SimpleLazyObject(Slotted), SimpleLazyObject(lambda: types.SimpleNamespace(email=SECRET, is_shy=True))],
    ids=["slots", "lazy slots", "lazy"],
)
def test_an_object_with_slots_or_behind_a_proxy_is_a_row(data):
    class Shy(Clear):
        _hide = model_validator(mode="before")(lambda values: {"email": ""} if values.get("is_shy") else values)

    assert sent(create_model("Said", author=Contact), {"author": data}) == {"author": {"email": "h***"}}
    assert sent(Shy, data) == {"email": ""}


def test_a_uuid_is_not_a_row_although_it_has_slots():
    with pytest.raises(InvalidEventError, match="valid dictionary"):
        sent(create_model("Change", nickname=(str | None, None)), uuid.UUID(int=1))


class Contacts(Manager):
    def all(self):
        return [row(email="public"), row(email=SECRET)]


def only_public(contacts):
    return [{"email": "public"}] if isinstance(contacts, Manager) else contacts


def test_a_validator_that_filters_a_django_manager_still_gets_it():
    listed = create_model("Listed", email=str)
    plain = create_model("Plain", name=Annotated[str, BeforeValidator(str)], contacts=list[listed])
    by_field = create_model("ByField", contacts=Annotated[list[listed], BeforeValidator(only_public)])

    def filtered(values):
        return values | {"contacts": only_public(values["contacts"])}

    class ByModel(plain):
        _filter = model_validator(mode="before")(filtered)

    user = row(name="ann", contacts=Contacts())
    assert len(sent(plain, user)["contacts"]) == 2
    for model in (by_field, ByModel, Annotated[plain, BeforeValidator(filtered)]):
        assert sent(model, user)["contacts"] == [{"email": "public"}]
        assert sent(create_model("Said", by=model), {"by": user})["by"]["contacts"] == [{"email": "public"}]


@pytest.mark.parametrize("default", [..., ""])
def test_an_alias_path_into_a_row_is_refused_by_name(default):
    field = Field(default, validation_alias=AliasPath("owner", "name"))
    model = create_model("Shown", name=(str, field), __config__={"validate_by_name": True})
    with pytest.raises(InvalidEventError, match=r"Shown\.name has an AliasPath"):
        sent(model, row(owner=row(name="ann")))
    for data in ({"owner": {"name": "ann"}}, row(name="ann", owner=None)):
        assert sent(model, data) == {"name": "ann"}
    with pytest.raises(InvalidEventError, match=r"owner\.name: Input should be a valid string"):
        sent(model, {"owner": {"name": 1}})


def test_a_column_is_sent_under_the_alias_of_its_field():
    model = create_model("Aliased", email=(Masked, Field("", alias="mail")), __config__={"serialize_by_alias": True})
    assert sent(model, row(email=SECRET)) == {"mail": "h***"}


class WithFieldSerializer(BaseModel):
    email: str = SECRET

    @field_serializer("email")
    def _mask(self, email):
        return "***"


class WithModelSerializer(BaseModel):
    email: str = SECRET

    @model_serializer
    def _mask(self):
        return {"email": "***"}


class Clear(BaseModel):
    email: str = ""


HIDING = [
    WithFieldSerializer,
    WithModelSerializer,
    create_model("Annotated", email=(Starred, SECRET)),
    create_model("Excluding", email=(str, Field(SECRET, exclude=True))),
    create_model("Conditional", email=(str, Field(SECRET, exclude_if=bool))),
]


@pytest.mark.parametrize("cls", [*HIDING, create_model("Subclass", __base__=Clear, email=(Starred, SECRET))])
def test_a_mask_of_the_values_own_class_is_refused_at_any_depth(cls):
    outer = create_model("Outer", to=dict[str, list[Clear | int]])
    nested = {"to": {"a": [1, cls()]}}
    for model, data in [
        (Clear, cls()),
        (outer, nested),
        (outer, row(**nested)),
        (outer, outer.model_construct(**nested)),
    ]:
        with pytest.raises(InvalidEventError, match="define it on the declared model"):
            sent(model, data)


@pytest.mark.parametrize("base", HIDING)
def test_a_mask_that_the_declared_model_shares_applies(base):
    data = create_model("Source", __base__=base, pin=(str, SECRET))()
    assert SECRET not in sender(create_model("Shown", __base__=base))(data)


@pytest.mark.parametrize(
    ("column", "declared", "value"),
    [
        (list[Starred], list[str], [SECRET]),
        (RootModel[list[Starred]], list[str], [SECRET]),
        (TypedDict("Note", {"text": Annotated[str, Field(exclude=True)]}), dict, {"text": SECRET}),
        (Annotated[Clear, PlainSerializer(lambda note: {})], Clear, {"email": SECRET}),
    ],
)
def test_a_mask_inside_a_column_is_refused(column, declared, value):
    with pytest.raises(InvalidEventError, match="define it on the declared model"):
        sent(create_model("Shown", note=declared), create_model("Source", note=column)(note=value))


def test_a_mask_of_a_column_that_is_not_sent_is_no_obstacle():
    source = create_model("Source", kind=(str, "short"), name=(str, "ann"), email=(Starred, SECRET))
    short = create_model("Short", kind=Literal["short"], name=str, email=(str, Field("", exclude=True)))
    long = create_model("Long", kind=Literal["long"], email=str)
    assert sent(long | short, source()) == {"kind": "short", "name": "ann"}


def test_the_masks_are_checked_once_for_each_pair_of_classes(monkeypatch):
    checks = []
    monkeypatch.setattr("zzol_relay.typed.rows.check_masks", lambda *given: checks.append(given))
    send = sender(Clear)
    for _ in range(3):
        send(PlayerRow(id=1))
    assert len(checks) == 1


def test_a_validator_gets_the_undeclared_columns_as_a_dict():
    def hide(data):
        return {"email": ""} if isinstance(data, dict) and data.get("is_shy") else data

    class Shy(Clear):
        _hide = model_validator(mode="before")(hide)

    class OpenShy(Shy, extra="allow"):
        pass

    assert sent(Shy, row(email=SECRET, is_shy=True)) == {"email": ""}
    with pytest.raises(InvalidEventError, match="would send them all"):
        sent(OpenShy, row(email="", pin=SECRET))


def test_a_validator_cannot_change_a_column():
    player = PlayerRow(id=1, cards=["b", "a"])
    in_place = BeforeValidator(lambda cards: cards.sort() or cards)
    assert sent(create_model("Shown", cards=Annotated[list[str], in_place]), player) == {"cards": ["a", "b"]}
    assert player.cards == ["b", "a"]


def test_a_mask_whose_flag_cannot_be_read_sends_nothing():
    class Shown(Clear):
        is_shy: bool = Field(False, exclude=True)

    class Broken:
        email = SECRET
        is_shy = property(lambda self: self.missing)

    for data in (row(email=SECRET, is_shy=None), Broken()):
        with pytest.raises(InvalidEventError):
            sent(Shown, data)


@pytest.mark.parametrize("default", [[], ...])
@pytest.mark.parametrize("players", [list[PublicPlayer], tuple[PublicPlayer, ...] | None, list[PublicPlayer | int]])
def test_a_loaded_relationship_is_sent(players, default):
    assert sent(game_model(players, default), game()) == {"id": 1, "players": PLAYERS}


def test_relationships_at_every_depth():
    model = create_model("Seated", game=(game_model(list[PublicPlayer]) | None, None))
    player = game().players[0]
    player.rating = 0
    assert sent(model, player) == {"game": {"id": 1, "players": PLAYERS}}
    assert sent(model, PlayerRow(id=1, rating=0, game=None)) == {"game": None}


def test_what_is_not_loaded_is_queried():
    engine = create_engine("sqlite://")
    Table.metadata.create_all(engine)
    model = game_model(list[PublicPlayer])
    with Session(engine) as session:
        data = game()
        session.add(data)
        session.commit()
        assert sent(model, data) == {"id": 1, "players": PLAYERS}
        assert not session.dirty
        session.commit()
        Table.metadata.drop_all(engine)
        # After a deadlock, for example, the caller must not believe that its transaction can continue.
        with pytest.raises(sqlalchemy.exc.OperationalError):
            sent(model, data)
    with pytest.raises(InvalidEventError, match="DetachedInstanceError"):
        sent(model, data)
    engine.dispose()


class Cyclic(BaseModel):
    game: "Cyclic | None" = None
    players: list["Cyclic"] = []


def test_rows_that_refer_to_each_other_are_followed_as_far_as_the_model_goes():
    assert sent(game_model(list[create_model("Player", id=int)]), game())["players"] == [{"id": 1}, {"id": 2}]
    with pytest.raises(InvalidEventError, match="has a cycle"):
        sent(Cyclic, game())
