"""A row goes through its declared model: its validators and serializers apply, and its relationships are sent."""

import itertools
import json
import random
import uuid
from collections.abc import Iterable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Optional

import pytest
import sqlalchemy
import sqlmodel
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    SerializeAsAny,
    computed_field,
    create_model,
    field_validator,
    model_serializer,
    model_validator,
)
from sqlalchemy import create_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    make_transient_to_detached,
    mapped_column,
    selectinload,
)

from tests.support.outbox import column
from tests.support.private_fields import SECRET, row, sender, warnings, warnings_with
from tests.support.typed_rows import Masked, Starred, Table, sent
from zzol_relay import Event, InvalidEventError
from zzol_relay.base.events.data import encode_data
from zzol_relay.typed.declarations import EventTypes

Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
SALTS = itertools.count()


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


def test_a_table_that_inherits_from_the_model():
    class Contact(Table):
        email: Masked = sqlmodel.Field(primary_key=True)
        note: Annotated[str, PlainSerializer(lambda note: note + "!")]

    class ContactRow(Contact, table=True):
        pass

    data = ContactRow(email=SECRET, note="hi")
    expected = {"email": "h***", "note": "hi!"}
    assert sent(Contact, data) == expected
    outer = create_model("Outer", to=Contact)
    assert sent(outer, outer(to=data)) == {"to": expected}


def test_dicts_and_instances_are_not_converted_but_the_rows_in_them_are():
    contact = create_model("Contact", email=Masked)
    model = create_model("Outer", email=Masked, to=list[contact])
    data = {"email": "a", "to": [{"email": "b"}, contact.model_construct(email="c"), row(email="d")]}
    assert sent(model, data) == {"email": "a", "to": [{"email": "b"}, {"email": "c"}, {"email": "d***"}]}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (float, 1, "1"),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC), '"2026-01-02T00:00:00+00:00"'),
        (Decimal, Decimal("1.10"), '"1.10"'),
        (set[int], [3, 1, 2], "[3,1,2]"),
        (Iterable[int], [1, 2], "[1,2]"),
        (str, uuid.UUID(int=0), f'"{uuid.UUID(int=0)}"'),
        (Annotated[tuple[int, int], Field(strict=True)], [1, 2], "[1,2]"),
        (int, "4", "4"),
        (bool, 1, "true"),
        (SecretStr, SECRET, '"**********"'),
        (Annotated[SecretStr, BeforeValidator(lambda text: text + "!")], SECRET, '"**********"'),
        (Annotated[int, PlainSerializer(lambda number: number * 2)], 2, "4"),
        (Annotated[Cents, PlainSerializer(lambda cents: cents // 100)], 2, "2"),
        (Annotated[Cents, PlainSerializer(lambda cents: 0)], 2, "0"),
        (Annotated[date, AfterValidator(lambda day: day.replace(day=1))], "2026-01-02", '"2026-01-01"'),
        (dict[int, Masked], {1: SECRET}, '{"1":"h***"}'),
        (list[create_model("Item", a=(int, 0), b=(Masked, ""))], [{"a": 1}, {"b": "x"}], '[{"a":1},{"b":"x***"}]'),
    ],
)
def test_the_model_writes_the_values_and_equal_ones_keep_their_bytes(annotation, value, expected, caplog):
    model = create_model("Shown", email=Masked, value=annotation, note=(str, "default"))
    assert sender(model)(row(value=value, email=SECRET)) == f'{{"value":{expected},"email":"h***"}}'
    assert not warnings_with("unmasked", caplog)
    assert not warnings_with("in clear", caplog)
    assert not warnings_with("applied twice", caplog)


def test_a_validator_that_handlers_apply_to_a_serialized_result_warns(caplog):
    gross = Annotated[float, AfterValidator(lambda net: net * 1.19), PlainSerializer(lambda price: round(price, 2))]
    send = sender(create_model("Shown", price=gross, email=Masked))
    for _ in range(2):
        assert send(row(price=2.13, email=SECRET)) == '{"price":2.53,"email":"h***"}'
    (warning,) = warnings_with("applied twice", caplog)
    assert "field=Shown.price" in warning


def test_a_key_keeps_its_name():
    class Aliased(BaseModel, serialize_by_alias=True, validate_by_name=True):
        email: Masked = Field(alias="mail")

    assert sent(Aliased, row(email=SECRET)) == {"email": "h***"}


def test_what_the_row_itself_hides_stays_hidden():
    class Hiding(BaseModel):
        email: Annotated[str, PlainSerializer(lambda email: "hidden")] = SECRET
        token: SecretStr = SecretStr(SECRET)
        pin: str = Field(SECRET, exclude=True)

    upper = Annotated[str, AfterValidator(str.upper)]
    model = create_model("Shown", email=upper, token=upper, pin=(str, ""))
    assert sent(model, Hiding()) == {"email": "HIDDEN", "token": "**********"}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Cents, 2),
        (list[Cents], [0, 2]),
        (Annotated[Cents, PlainSerializer(str)], 2),
        (Annotated[str, AfterValidator(lambda text: f"{text}{next(SALTS)}")], "a"),
        (Annotated[str, Field(pattern="@"), AfterValidator(lambda text: "***")], "a@b"),
        (Annotated[list[str], BeforeValidator(lambda text: text.split(","))], "a,b"),
    ],
)
def test_a_validator_that_is_not_idempotent_unmasks_only_its_field(annotation, value, caplog):
    send = sender(create_model("Shown", value=annotation, email=Masked, token=SecretStr))
    for _ in range(2):
        text = send(row(value=value, email=SECRET, token=SECRET))
        assert json.loads(text) == {"value": value, "email": "h***", "token": "**********"}
    (warning,) = warnings_with("unmasked", caplog)
    assert "field=Shown.value" in warning
    assert "field_serializer" in warning


def test_the_fallback_in_a_list_keeps_each_value_with_its_item():
    item = create_model("Item", name=Masked, price=Cents)
    by_name = AfterValidator(lambda items: sorted(items, key=lambda each: each.name))
    data = row(items=[{"name": "b", "price": 1}, {"name": "a", "price": 2}])
    masked = [{"name": "b***", "price": 1}, {"name": "a***", "price": 2}]
    assert sent(create_model("Order", items=list[item]), data) == {"items": masked}
    assert sent(create_model("Order", items=Annotated[list[item], by_name]), data) == {"items": masked}


def test_a_shuffled_list_keeps_its_items():
    chance = random.Random(1)
    shuffled = AfterValidator(lambda cards: chance.sample(cards, len(cards)))
    send = sender(create_model("Deck", cards=Annotated[list[int], shuffled]))
    for _ in range(30):
        assert sorted(json.loads(send(row(cards=[1, 2, 3, 4])))["cards"]) == [1, 2, 3, 4]


def test_a_shuffled_list_keeps_its_objects():
    chance = random.Random(1)
    shuffled = AfterValidator(lambda cards: chance.sample(cards, len(cards)))
    card = create_model("Card", rank=int, suit=int)
    send = sender(create_model("Deck", cards=Annotated[list[card], shuffled]))
    cards = [{"rank": rank, "suit": rank % 2} for rank in range(4)]
    for _ in range(30):
        assert sorted(json.loads(send(row(cards=cards)))["cards"], key=repr) == cards


@pytest.mark.parametrize("make", [dict, row])
@pytest.mark.parametrize(
    "arrange", [lambda items: sorted(items, key=lambda each: -each.price), lambda items: items[1:]]
)
def test_the_items_of_a_rearranged_list_stay_masked_and_are_multiplied_once(make, arrange):
    item = create_model("Item", name=Masked, code=SecretStr, price=Cents)
    items = Annotated[list[item], AfterValidator(arrange)]
    data = row(items=[make(name=SECRET, code=SECRET, price=price) for price in (1, 2)])
    masked = [{"name": "h***", "code": "**********", "price": price} for price in (1, 2)]
    assert sent(create_model("Order", items=items), data) == {"items": masked}
    emptied = Annotated[items, PlainSerializer(lambda items: [])]
    assert sent(create_model("Order", items=emptied), data) == {"items": []}


@pytest.mark.parametrize("mask", [Masked, Starred])
@pytest.mark.parametrize("price", [int, Cents])
def test_the_items_of_a_reversed_list_stay_masked(mask, price):
    items = Annotated[list[create_model("Item", name=mask, price=price)], AfterValidator(lambda items: items[::-1])]
    rows = [row(name=f"{number}{SECRET}", price=number) for number in range(3)]
    masked = [{"name": f"{number}***", "price": number} for number in range(3)]
    model = create_model("Order", items=items, nested=list[items])
    assert sent(model, row(items=rows, nested=[rows])) == {"items": masked, "nested": [masked]}


def test_the_items_of_a_filtered_dict_stay_masked():
    item = create_model("Item", name=Masked, price=Cents)
    model = create_model("Order", items=Annotated[dict[str, item], AfterValidator(lambda items: {"a": items["a"]})])
    assert SECRET not in sender(model)(row(items={key: row(name=SECRET, price=1) for key in "ab"}))


def test_a_serializer_that_raises_unmasks_only_its_field(caplog):
    last_part = PlainSerializer(lambda text: text.split("-")[1])
    item = create_model("Item", card=Annotated[str, last_part], a=SecretStr, b=Starred, c=Annotated[Masked, last_part])
    rows = [row(card=card, a=SECRET, b=SECRET, c=SECRET) for card in ("12", "1-2")]
    masked = [{"card": card, "a": "**********", "b": "h***", "c": "h***"} for card in ("12", "2")]
    assert sent(item, rows[0]) == masked[0]
    assert "field=Item.card" in warnings_with("unmasked", caplog)[0]
    assert sent(create_model("Order", items=list[item]), row(items=rows)) == {"items": masked}
    assert not warnings_with("in clear", caplog)


def test_a_serializer_that_masks_a_row_causes_no_warning(caplog):
    class Member(Table):
        email: Starred = sqlmodel.Field(primary_key=True)

    class MemberRow(Member, table=True):
        pass

    assert sent(create_model("Shown", to=list[Starred] | None), row(to=[SECRET])) == {"to": ["h***"]}
    for make in (row, MemberRow):
        assert sent(Member, make(email=SECRET)) == {"email": "h***"}
    assert not warnings(caplog)


def test_the_validations_grow_no_faster_than_a_dict():
    calls = []

    def parse(text):
        calls.append(text)
        return text.split(",")

    model = create_model("Shown", email=Masked, tags=dict[str, Annotated[list[str], BeforeValidator(parse)]])
    tags = {str(number): "a,b" for number in range(200)}
    assert sent(model, row(email=SECRET, tags=tags)) == {"email": "h***", "tags": tags}
    assert len(calls) < 15 * len(tags)


def test_an_excluded_field_causes_no_fallback():
    class Shown(BaseModel):
        name: str
        nick: str = Field(exclude=True)

        @model_validator(mode="after")
        def _replace(self):
            self.name = self.nick
            return self

    assert sent(Shown, row(name=SECRET, nick="ann")) == {"name": "ann"}


def test_a_serializer_whose_value_handlers_cannot_read_still_masks(caplog):
    model = create_model("Shown", pin=Annotated[int, PlainSerializer(lambda pin: "***")])
    assert sent(model, row(pin=1234)) == {"pin": "***"}
    assert warnings_with("cannot read", caplog)


def test_a_model_serializer_may_replace_keys():
    class Shown(BaseModel):
        email: str = ""
        price: Cents

        @model_serializer
        def _write(self):
            return {"price": self.price, "has_email": bool(self.email)}

    assert sent(Shown, row(email=SECRET, price=2)) == {"price": 2, "has_email": True}


def test_a_field_that_is_derived_from_a_masked_one_is_sent():
    class Hand(BaseModel):
        cards: list[str]
        count: int = 0
        note: str = ""

        @model_validator(mode="after")
        def _hide(self):
            self.count += len(self.cards)
            self.cards = []
            return self

    assert sent(Hand, row(cards=[SECRET])) == {"cards": [], "count": 1}


def test_a_validator_may_mask_by_an_undeclared_column_but_not_collect_it():
    class Shy(BaseModel):
        email: str
        _hide = model_validator(mode="before")(lambda data: {"email": ""} if data.get("is_shy") else data)

    class Collecting(BaseModel):
        meta: dict
        _collect = model_validator(mode="before")(lambda data: {"meta": data.pop("meta") | data})

    assert sent(Shy | PublicPlayer, row(email=SECRET, is_shy=True)) == {"email": ""}
    assert sent(Collecting, row(meta={}, pin=SECRET)) == {"meta": {}}


def test_a_model_that_cannot_write_the_row_does_not_raise(caplog):
    class Computing(BaseModel):
        email: Masked

        @computed_field
        def share(self) -> float:
            return 1 / 0

    assert sent(Computing, row(email=SECRET)) == {"email": "h***"}
    model = create_model("Shown", email=Annotated[str, PlainSerializer(lambda email: {}[email])])
    assert sent(model, row(email=SECRET)) == {"email": SECRET}
    assert warnings_with("unmasked", caplog)


@pytest.mark.parametrize("default", [[], ...])
@pytest.mark.parametrize("players", [list[PublicPlayer], tuple[PublicPlayer, ...] | None, list[PublicPlayer | int]])
def test_a_loaded_relationship_is_sent(players, default, caplog):
    assert sent(game_model(players, default), game()) == {"id": 1, "players": PLAYERS}
    assert not warnings(caplog)


def test_relationships_at_every_depth():
    model = create_model("Seated", game=(game_model(list[PublicPlayer]) | None, None))
    player = game().players[0]
    player.rating = 0
    assert sent(model, player) == {"game": {"id": 1, "players": PLAYERS}}
    assert sent(model, PlayerRow(id=1, rating=0, game=None)) == {"game": None}


def test_no_query_loads_a_relationship_or_a_column(caplog):
    engine = sqlalchemy.create_engine("sqlite://")
    Table.metadata.create_all(engine)
    model = game_model(list[PublicPlayer])
    statements = []
    with Session(engine) as session:
        session.add(game())
        session.commit()
        sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *given: statements.append(given))
        assert sent(model, session.get(GameRow, 1)) == {"id": 1}
        assert "field=Game.players" in warnings_with("not loaded", caplog)[0]
        assert len(statements) == 1
        loaded = session.scalar(sqlalchemy.select(GameRow).options(selectinload(GameRow.players)))
        statements.clear()
        assert sent(model, loaded)["players"] == PLAYERS
        session.expire(loaded.players[0], ["email"])
        assert sent(model, loaded) == {"id": 1}
        assert warnings_with("session.refresh()", caplog)
        assert not statements
        assert not session.dirty
    engine.dispose()


@pytest.mark.parametrize("players", [Any, list, list[dict], list[SerializeAsAny[BaseModel]], PublicPlayer | list[dict]])
def test_a_relationship_is_followed_only_into_a_class(players, caplog):
    assert sent(game_model(players), game()) == {"id": 1}
    assert warnings_with("Give the field a model", caplog)


def test_a_relationship_fills_neither_extras_nor_an_excluded_field():
    allowing = create_model("Open", id=int, __config__={"extra": "allow"})
    assert sent(allowing, game()) == {"id": 1}
    assert sent(game_model(list[allowing]), game()) == {"id": 1, "players": [{"id": 1}, {"id": 2}]}
    assert sent(game_model(list[allowing], Field([], exclude=True)), game()) == {"id": 1}


class Cyclic(BaseModel):
    game: "Cyclic | None" = None
    players: list["Cyclic"] = []


@pytest.mark.parametrize(
    ("player", "reason"),
    [
        (Cyclic, "cycle"),
        (create_model("Player", email=int), "players.0.email"),
        (create_model("Player", rating=float), "NaN"),
        (create_model("Player", email=Annotated[str, AfterValidator(lambda email: {}[email])]), "KeyError"),
        (create_model("Player", email=Annotated[str, AfterValidator(lambda email: str(len(email)))]), "Player.email"),
        (create_model("Player", id=Annotated[int, PlainSerializer(lambda number: "***")]), "cannot read"),
    ],
)
def test_relationships_that_cannot_be_sent_are_left_out(player, reason, caplog):
    assert sent(game_model(list[player]), game()) == {"id": 1}
    assert reason in warnings_with("were left out", caplog)[0]


def test_the_second_check_of_django_does_not_convert_again():
    types = EventTypes()
    types.declare("room", {"joined": create_model("Shown", pin=Annotated[int, PlainSerializer(lambda pin: "***")])})
    event = Event("room:A", "joined", row(pin=1))
    text = types.check(event, b'{"pin":1}')
    assert types.check(Event("room:A", "joined", types.decoded(event, text)), text) == b'{"pin":"***"}'


def test_the_size_is_checked_again(caplog):
    def send(model, data, limit):
        types = EventTypes(limit)
        types.declare("room", {"joined": model})
        return types.check(Event("room:A", "joined", data), encode_data(data, limit))

    model = game_model(list[PublicPlayer])
    whole = send(model, game(), 1000)
    assert send(model, game(), len(whole)) == whole
    assert send(model, game(), len(whole) - 1) == b'{"id":1}'
    assert "max_payload_bytes" in warnings_with("were left out", caplog)[0]
    assert send(create_model("Shown", a=Masked), row(a="b"), 9) == b'{"a":"b***"}'
    assert warnings_with("still sent", caplog)


@pytest.mark.parametrize(("plain", "count"), [({"max_payload_bytes": 2048}, 0), ({}, 100)], indirect=["plain"])
def test_the_size_limit_is_that_of_the_relay(plain, count, sqlite_engine):
    plain.declare("room", joined=game_model(list[PublicPlayer]))
    data = GameRow(id=1, players=[PlayerRow(id=number) for number in range(100)])
    with Session(sqlite_engine) as session, session.begin():
        plain.record(session, "room:A", "joined", data)
    (payload,) = column(sqlite_engine, "SELECT payload FROM zzol_outbox_event")
    assert len(json.loads(payload).get("players", [])) == count


def test_an_expired_column_of_a_dataclass_row_is_reported(caplog):
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Team(Base):
        __tablename__ = "team"
        id: Mapped[int] = mapped_column(primary_key=True)
        score: Mapped[int]

    model = create_model("Scored", id=int, score=(int, 0))
    team = Team(id=1, score=5)
    with Session() as session:
        make_transient_to_detached(team)
        session.add(team)
        assert sent(model, team) == {"id": 1, "score": 5}
        assert not warnings(caplog)
        session.expire(team, ["score"])
        assert sent(model, team) == {"id": 1}
    assert warnings_with("session.refresh()", caplog)


def test_dataclass_rows_that_refer_to_each_other_are_refused_with_advice():
    team = row(id=1, players=[])
    team.players.append(row(id=2, team=team))
    model = create_model("Team", id=int, players=list[create_model("Player", id=int)])
    with pytest.raises(InvalidEventError, match=r"has a cycle.*model_validate"):
        sent(model, team)
    assert sent(model, model.model_validate(team, from_attributes=True)) == {"id": 1, "players": [{"id": 2}]}


def test_a_column_that_a_flushed_dataclass_row_never_set_is_not_reported(caplog):
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Team(Base):
        __tablename__ = "team"
        id: Mapped[int] = mapped_column(primary_key=True)
        motto: Mapped[str | None] = mapped_column(init=False)

    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    team = Team(id=1)
    with Session(engine) as session:
        session.add(team)
        session.flush()
        assert sent(create_model("Named", id=int, motto=(str | None, None)), team) == {"id": 1}
    engine.dispose()
    assert not warnings(caplog)


@pytest.mark.parametrize(
    ("options", "default", "is_reported"),
    [
        ({}, None, False),
        ({"insert_default": 5}, 5, False),
        ({}, 5, True),
        ({"insert_default": 5}, None, True),
        ({"insert_default": lambda: 5}, None, True),
        ({"server_default": "5"}, None, True),
        ({"primary_key": True}, None, True),
    ],
)
def test_an_unset_column_of_a_new_row_is_reported_unless_handlers_get_its_value(options, default, is_reported, caplog):
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Team(Base):
        __tablename__ = "team"
        id: Mapped[int] = mapped_column(primary_key=True)
        score: Mapped[int | None] = mapped_column(init=False, **options)

    team = Team(id=1)
    assert "score" not in vars(team)
    sent(create_model("Scored", id=int, score=(int | None, default)), team)
    assert bool(warnings_with("column is not loaded", caplog)) == is_reported
