"""An event that does not fit its declaration is refused before anything is written."""

import traceback
import uuid
from typing import Annotated, Literal

import pydantic
import pytest
import sqlmodel
from pydantic import BaseModel, ConfigDict, Field, computed_field, field_validator
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticCustomError
from sqlalchemy.orm import Session, registry
from typing_extensions import TypedDict

from tests.support.outbox import column
from tests.typed.models import Joined, Rolled
from tests.typed.recorders import RECORDERS
from zzol_relay import ConfigurationError, Event, InvalidEventError, UnknownStreamError

GOOD = Event("room:A", "rolled", Rolled(player="ann", points=4))
WRONG = [
    (Event("room:A", "roled", GOOD.data), "type: 'roled' is not declared .*did you mean 'rolled'"),
    (Event("room:A", "xyz"), "it has joined, left, rolled, closed"),
    (Event("room:A", "rolled", {"player": "ann"}), "data: does not fit Rolled: points: Field required"),
    (Event("room:A", "rolled", Joined(player="ann")), "points: Field required"),
    (Event("room:A", "rolled", GOOD.data.model_copy(update={"points": "many"})), "points: .*valid integer"),
    (Event("room", "closed", {}), "does not fit None"),
]


@pytest.mark.parametrize("way", RECORDERS)
def test_recording_rejects_events_that_violate_their_declaration(relay, sqlite_engine, way):
    with Session(sqlite_engine) as session, session.begin():
        for event, message in WRONG:
            with pytest.raises(InvalidEventError, match=message):
                RECORDERS[way](relay, session, event)
        RECORDERS[way](relay, session, GOOD)
    stored = column(
        sqlite_engine, "SELECT event_type FROM zzol_outbox_event UNION ALL SELECT event_type FROM zzol_outbox_scheduled"
    )
    assert sorted(stored) == (["rolled", "said"] if way == "record_all" else ["rolled"])


async def test_publishing_rejects_events_that_violate_their_declaration(relay, redis_client):
    for event, message in [*WRONG, (Event("room:A", "rolled", b"\x08"), "does not fit")]:
        for publish in (relay.publish_soon, relay.publish_sync):
            with pytest.raises(InvalidEventError, match=message):
                publish(event)
        for publish in (relay.publish, relay.request):
            with pytest.raises(InvalidEventError, match=message):
                await publish(event)
    await relay.publish(GOOD)
    await relay.publish("room:A", "closed")
    await relay.publish("chat:A", "anything", [1])
    sent = [fields["data"] for _, fields in redis_client.xrange("zzol:{room:0}")]
    assert sent == ['{"player":"ann","points":4}', "null"]


def test_a_forked_child_keeps_the_declarations(relay):
    relay.after_fork()
    with pytest.raises(InvalidEventError, match="not declared"):
        relay.publish_sync("room:A", "roled")


def test_binary_data_is_refused(plain):
    plain.declare("room", empty=pydantic.create_model("Empty"))
    with pytest.raises(InvalidEventError, match="can't be binary"):
        plain.publish_sync("room:A", "empty", b"\x08")


def test_aliases_and_computed_fields_that_readers_understand_pass(plain, redis_client):
    class Scored(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True, extra="forbid")
        top_score: int

        @computed_field
        def double(self) -> int:
            return 2 * self.top_score

    plain.declare("room", scored=Scored)
    plain.publish_sync("room:A", "scored", Scored(topScore=2))
    assert redis_client.xrange("zzol:{room:0}")[0][1]["data"] == '{"topScore":2,"double":4}'


def test_an_error_has_no_values(plain):
    class Cat(BaseModel):
        kind: Literal["cat"]

    class Dog(BaseModel):
        kind: Literal["dog"]

    class Secret(BaseModel):
        number: int = 0
        id: uuid.UUID | None = None
        hands: dict[str, int] = {}
        pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None
        plain: str = ""
        custom: str = ""

        @field_validator("plain", "custom")
        @classmethod
        def refuse(cls, value, info):
            raise ValueError(value) if info.field_name == "plain" else PydanticCustomError("mine", value)

    plain.declare("room", secret=Secret)
    value = "hunter2"
    wrong = dict.fromkeys(("number", "id", "plain", "custom"), value) | {
        "hands": {value: value},
        "pet": {"kind": value},
    }
    for field, data in wrong.items():
        with pytest.raises(InvalidEventError, match=f"Secret: {field}") as caught:
            plain.publish_sync("room:A", "secret", {field: data})
        assert value not in "".join(traceback.format_exception(caught.value))
        assert caught.value.__context__ is None


class Aliased(BaseModel):
    top: int = Field(0, alias="topScore")


class Outer(BaseModel):
    scores: list[Aliased]


class TwoNames(BaseModel):
    top: int = Field(0, validation_alias="best")


@pydantic.dataclasses.dataclass
class Score:
    top: int = Field(0, alias="topScore")


class Scores(TypedDict, total=False):
    top: Annotated[int, Field(alias="topScore")]


class Unfinished(BaseModel):
    part: "Missing"  # noqa: F821


class Table(sqlmodel.SQLModel, registry=registry()):
    pass


class Row(Table, table=True):
    id: int = sqlmodel.Field(primary_key=True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("types", "message"),
    [
        ({}, "name the types"),
        ({"a b": Rolled}, "is not a name"),
        ({"rolled": dict}, "'rolled' of 'room': give a class of Pydantic's BaseModel"),
        ({"rolled": GOOD.data}, "give a class"),
        ({"scored": Aliased}, "Aliased.top has the alias 'topScore'.*serialize_by_alias"),
        ({"scored": Outer}, "Aliased.top"),
        ({"scored": pydantic.create_model("Game", score=Score)}, "Score.top has the alias"),
        ({"scored": pydantic.create_model("Game", scores=Scores)}, "Scores.top has the alias"),
        ({"scored": TwoNames}, "is not read by that name"),
        ({"row": Row}, "table of SQLModel"),
        ({"half": Unfinished}, "define Missing first"),
    ],
)
def test_wrong_declarations(plain, types, message):
    with pytest.raises(ConfigurationError, match=message):
        plain.declare("room", **types)
    plain.publish_sync("room:A", "anything")


def test_a_known_stream_is_declared_once(relay):
    with pytest.raises(UnknownStreamError):
        relay.declare("rom", rolled=Rolled)
    with pytest.raises(ConfigurationError, match="in one call"):
        relay.declare("room", more=Rolled)
    relay.declare("chat", stream=Joined, **{"order.paid": Joined})
    relay.publish_sync("chat:A", "order.paid", {"player": "ann"})


@pytest.mark.extended
def test_an_old_pydantic_is_refused(plain, monkeypatch):
    monkeypatch.setattr(pydantic, "VERSION", "2.11.7")
    with pytest.raises(ConfigurationError, match=r"Pydantic 2\.12 or later"):
        plain.declare("room", rolled=Rolled)
