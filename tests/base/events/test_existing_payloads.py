"""Keys that are not strings, and ``Decimal``, are encoded as Flask encodes them."""

import dataclasses
import enum
import json
from decimal import Decimal

import flask
import pytest
from pydantic import BaseModel

from zzol_relay import Event, InvalidEventError
from zzol_relay.base.events.data import encode_data
from zzol_relay.typed.declarations import EventTypes

pytestmark = pytest.mark.quick


class Seat(enum.IntEnum):
    NORTH = 1


class Suit(enum.StrEnum):
    HEARTS = "hearts"


@dataclasses.dataclass
class Scores:
    by_player: dict


@pytest.mark.parametrize(
    "data",
    [
        {1: "ann", -2: {3: [Decimal("1.50"), 2**70]}},
        [2**70, {2**70: None}],
        [{True: 1}, {None: 2}, {1.5: 3}, {Seat.NORTH: 4}, {Suit.HEARTS: 5}],
        Scores({7: Decimal("1E+3")}),
        Decimal("-0.00"),
    ],
    ids=repr,
)
def test_the_same_values_as_flask(data):
    assert json.loads(encode_data(data, 1000)) == json.loads(flask.json.dumps(data))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        *(({1: [Decimal(each)]}, "NaN and infinities") for each in ("NaN", "sNaN", "-Infinity")),
        ({1: float("nan")}, "NaN and infinities"),
        ({float("inf"): 1}, "NaN and infinities"),
        ([{1: "a", "1": "b"}], "same key"),
        ({"true": "a", True: "b"}, "same key"),
        ({(1, 2): "a"}, "key of type tuple"),
    ],
    ids=repr,
)
def test_what_would_lose_data_is_refused(data, reason):
    with pytest.raises(InvalidEventError, match=reason):
        encode_data(data, 1000)


def test_a_cycle_is_refused():
    data = {}
    data[1] = data
    with pytest.raises(InvalidEventError, match="not JSON"):
        encode_data(data, 1000)


def test_undeclared_fields_are_removed_behind_integer_keys():
    class Player(BaseModel):
        name: str

    class Row(Player):
        cards: list[str]

    class Table(BaseModel):
        seats: dict[int, Player]

    types = EventTypes()
    types.declare("room", {"dealt": Table})
    data = {"seats": {2: Row(name="ann", cards=["ace"]), 1: {"name": "bob"}}}
    sent = types.check(Event("room:A", "dealt", data), data, 1000)
    assert sent == b'{"seats":{"2":{"name":"ann"},"1":{"name":"bob"}}}'
