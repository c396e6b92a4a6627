"""A Pydantic model is data like any other, with the same refusals."""

import dataclasses
import json
import math
import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
import sqlmodel
from pydantic import BaseModel, ConfigDict, Field, RootModel, computed_field, create_model, field_serializer
from pydantic.dataclasses import dataclass as pydantic_dataclass
from sqlalchemy.orm import Session, registry

from tests.support.hub import TOKENS, serving
from tests.support.outbox import column
from zzol_relay import Event, InvalidEventError, PayloadTooLargeError, stream_keys
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.events.data import encode_data
from zzol_relay.hub.wire.protocol import as_json
from zzol_relay.projections.timers import Timer, Timers
from zzol_relay.testing import recorded_events

pytestmark = pytest.mark.quick

NAIVE = datetime(2026, 1, 31, 8, 15)


class Seat(BaseModel, frozen=True):
    number: int


class Row(sqlmodel.SQLModel, registry=registry()):
    pass


class Player(Row, table=True):
    __tablename__ = "player_with_a_model"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str
    password: str = sqlmodel.Field(default="secret", exclude=True)


def holding(kind, value, **config):
    return create_model("Holder", __config__=ConfigDict(**config), value=(kind, ...))(value=value)


def sent(data):
    return json.loads(encode_data(data, 10_000))


def test_the_json_is_that_of_the_model():
    class Order(BaseModel):
        id: uuid.UUID
        price: Decimal = Field(serialization_alias="cost")
        paid: datetime
        local: datetime
        seats: frozenset[Seat] | list[Seat]
        note: str | None = None
        hidden: float = Field(math.nan, exclude=True)

        @computed_field
        def count(self) -> int:
            return len(self.seats)

        @field_serializer("local", when_used="json")
        def in_utc(self, value):
            return value.replace(tzinfo=UTC)

    for seats in (frozenset({Seat(number=1)}), [Seat(number=1)]):
        order = Order(id=uuid.UUID(int=1), price="1.10", paid=NAIVE.replace(tzinfo=UTC), local=NAIVE, seats=seats)
        assert encode_data(order, 1000) == as_json(order) == order.model_dump_json().encode()


def test_models_may_be_anywhere_in_the_data():
    @dataclasses.dataclass
    class Table:
        seat: Seat

    data = {"all": [Seat(number=1), (Table(Seat(number=2)),)], "root": RootModel[list[int]]([3]), "none": None}
    assert sent(data) == {"all": [{"number": 1}, [{"seat": {"number": 2}}]], "root": [3], "none": None}
    assert sent([Seat(number=2**70)]) == [{"number": 2**70}]


@pytest.mark.parametrize(
    ("model", "said"),
    [
        (holding(float, math.nan), "NaN"),
        (holding(Any, {"a": [math.inf]}), "NaN"),
        (holding(set[float], {1.0, -math.inf}, ser_json_inf_nan="constants"), "NaN"),
        (holding(tuple[frozenset[Seat], float], ({Seat(number=1)}, math.nan)), "NaN"),
        (holding(list[datetime], [NAIVE]), "no time zone"),
        (holding(Any, object()), "Holder is not JSON"),
        (holding(bytes, b"\xff"), "Holder is not JSON"),
        (holding(Any, "\ud83d"), "not JSON"),
        (Seat(number=10**309), "over 1.8e308"),
        (Seat, "is not JSON"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_values_in_a_model_are_rejected(model, said):
    for data in (model, {"in": [model]}):
        with pytest.raises(InvalidEventError, match=said):
            sent(data)


def test_oversized_deeply_nested_and_circular_models_are_rejected():
    with pytest.raises(PayloadTooLargeError):
        sent(holding(str, "x" * 10_000))
    deep = holding(Any, json.loads("[" * 60 + "]" * 60))
    for _ in range(200):
        deep = [deep]
    with pytest.raises(InvalidEventError):
        sent(deep)
    circle = holding(Any, None)
    circle.value = circle
    with pytest.raises(InvalidEventError, match="not JSON"):
        sent(circle)


def test_the_hub_refuses_other_objects_as_ever():
    with pytest.raises(TypeError, match="type object is unsupported"):
        as_json([object()])


def test_a_row_of_sqlmodel_is_whole_or_refused(sqlite_engine, make_relay):
    Player.__table__.create(sqlite_engine)
    relay = make_relay(sqlite_engine, start=False, mode="polling")
    with sqlmodel.Session(sqlite_engine) as session, recorded_events(relay) as events:
        session.add(player := Player(name="ann"))
        session.flush()
        relay.record(session, "room:A", "joined", player)
        session.commit()
        for data in (player, [player], holding(Any, {"players": [player]})):
            with pytest.raises(InvalidEventError, match=r"no value for id, name.*session\.refresh"):
                relay.record(session, "room:A", "left", data)
        session.refresh(player)
        assert sent(player) == {"id": 1, "name": "ann"}
    assert events.committed.one().data.name == "ann"
    assert [*map(json.loads, column(sqlite_engine, "SELECT payload FROM zzol_outbox_event"))] == [sent(player)]


@pytest.mark.extended
async def test_each_way_to_send_takes_a_model(sqlite_engine, make_relay, redis_client):
    relay = make_relay(sqlite_engine, start=False, redis_timeout=10)
    seats = [Seat(number=number) for number in range(8)]
    plain = [{"number": number} for number in range(8)]
    async with relay, serving(relay, presence=True, rpc=lambda *arguments: seats[6]) as server:
        peer = await server.open()
        await peer.ask("connect", token=TOKENS.issue("ann", allow=["room"], info=seats[7]))
        await peer.subscribe_retrying("A")
        with Session(sqlite_engine) as session, session.begin():
            relay.record(session, "room:A", "recorded", seats[0])
            relay.record(session, "room:A", "later", seats[0], at=timedelta(hours=1))
        await peer.has(plain[0])
        await relay.publish("room:A", "direct", seats[1], sender=ClientInfo("c", "bob", seats[7]))
        await relay.publish(Event("room:A", "asked", event_id=uuid.uuid4()).reply("answer", seats[2]))
        await Timers("game", "room", relay.publish, None)._fire("A", Timer(0, "timer", seats[3]))
        await peer.has(*plain[:4])
        server.hub.send("room:A", seats[4])
        (member,) = server.hub.members("room:A")
        member.send(seats[5])
        await peer.has(*plain[:6])
        assert await peer.ask("rpc", method="seat") == {"data": plain[6]}
        assert member.client.info == plain[7]
    assert json.loads(redis_client.xrange(*stream_keys("zzol", "room", 1))[1][1]["senderconninfo"]) == plain[7]
    assert [*map(json.loads, column(sqlite_engine, "SELECT payload FROM zzol_outbox_scheduled"))] == [plain[0]]


@pytest.mark.extended
def test_other_data_does_not_import_pydantic(run_child):
    script = """
        import contextlib, datetime, sys, zzol_relay, zzol_relay.hub
        from zzol_relay.base.events.data import encode_data
        with contextlib.suppress(zzol_relay.InvalidEventError):
            encode_data([2**70, datetime.datetime.now(datetime.UTC), object()], 1000)
        print([name for name in sys.modules if name.startswith(("pydantic", "sqlmodel"))])
    """
    assert run_child(script).output() == ["[]"]


@pydantic_dataclass
class Account:
    name: str
    card: str
    password: str = Field(default="hunter2", exclude=True)

    @field_serializer("card")
    def mask(self, card):
        return card[-2:]


@pytest.mark.parametrize("encode", [lambda value: encode_data(value, 1000), as_json], ids=["event", "snapshot"])
@pytest.mark.parametrize("key", ["1", 1])
def test_a_pydantic_dataclass_hides_what_a_model_would(encode, key):
    assert json.loads(encode({key: [Account("ann", "4242")]})) == {"1": [{"name": "ann", "card": "42"}]}


def test_a_reply_accepts_what_any_dataclass_may_hold_in_a_pydantic_dataclass():
    @pydantic_dataclass
    class Receipt:
        at: datetime
        rate: float

    receipt = Receipt(datetime(2026, 1, 2, 3, 4), math.nan)
    assert json.loads(as_json(receipt)) == {"at": "2026-01-02T03:04:00", "rate": None}
    with pytest.raises(InvalidEventError, match="no time zone"):
        encode_data(receipt, 1000)
