"""``one`` and ``none`` compare ``data`` with what was stored."""

import dataclasses
import uuid
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum

import orjson
import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from sqlalchemy.orm import Session

from tests.typed.models import Joined, Left, Rolled
from zzol_relay import Event, Stream
from zzol_relay.testing import recorded_events

ID = uuid.UUID(int=7)
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


class Account(Joined):
    password: str


class Paid(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    amount: Decimal
    paid_at: datetime = Field(alias="paidAt")
    note: str = "none"


class Seated(BaseModel):
    model_config = ConfigDict(extra="forbid")
    who: Joined


@dataclasses.dataclass
class Moved:
    cell: tuple[int, int]


@pytest.fixture
def record(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [Stream(name="room"), Stream(name="chat")], start=False)
    relay.declare("room", joined=Joined, left=Left, rolled=Rolled, paid=Paid, seated=Seated)

    def record(channel, **data_by_type):
        with recorded_events(relay) as events, Session(sqlite_engine) as session:
            for type_, data in data_by_type.items():
                relay.record(session, channel, type_, data)
        return events.uncommitted

    return record


def test_models_and_dicts_match_each_other(record):
    for channel in ("room:A", "chat:A"):
        rolled = Rolled(player="ann", points=4)
        for data in (rolled, rolled.model_dump()):
            events = record(channel, rolled=data)
            assert events.one(data={"points": 4}).data == data
            events.one(data=rolled)
            events.none(data={"points": 5})
            events.none(data=Rolled(player="ann", points=5))
            with pytest.raises(AssertionError, match="found 1"):
                events.none(data={"player": "ann"})

        events = record(channel, joined=Joined(player="ann"), left=Left(player="ann"))
        assert events.one(data=Left(player="ann")).type == "left"


def test_a_value_may_be_given_as_in_python_or_as_in_json(record):
    paid = Paid(amount=Decimal("1.50"), paidAt=NOON)
    events = record("room:A", paid=paid)
    events.one(data={"amount": Decimal("1.5"), "paidAt": NOON})
    events.one(data={"amount": "1.50", "paidAt": "2026-01-01T12:00:00Z"})
    record("room:A", paid={"amount": "1.50", "paidAt": NOON}).one(data=paid)

    events = record("chat:A", said={"id": ID, "cell": (1, 2)}, moved=Moved((3, 4)))
    events.one(data={"id": ID, "cell": (1, 2)})
    events.one(data={"id": str(ID), "cell": [1, 2]})
    events.one(data={"cell": (3, 4)})
    events.one(data=Moved((3, 4)))
    events.none(data={"id": object()})
    events.none(data=object())


def test_keys_that_were_removed_do_not_match(record):
    account = Account(player="ann", password="hunter2")
    events = record("room:A", joined=account, seated={"who": account.model_dump(), "pin": 1})
    events.none(data={"password": "hunter2"})
    events.none(data={"pin": 1})
    events.none(data={"who": account.model_dump()})
    events.one(data={"who": {"player": "ann"}})
    events.one(data=Joined(player="ann"))
    assert events.one(data=account).data == account
    assert "hunter2" not in repr(events)


def test_values_that_only_have_the_same_json_do_not_match(record):
    class Login(BaseModel):
        password: SecretStr
        pin: int = Field(0, exclude=True)

    colour, suit = Enum("Colour", {"RED": "red"}), Enum("Suit", {"RED": "red"})
    login = Login(password="a", pin=1)
    events = record("chat:A", login=login, both={"who": [Joined(player="ann")], "login": login, "red": colour.RED})
    events.one(data=Login(password="a", pin=1))
    events.one(data={"who": [{"player": "ann"}], "red": "red"})
    events.none(data=Login(password="b", pin=1))
    events.none(data=Login(password="a", pin=2))
    events.none(data={"login": Login(password="b", pin=1)})
    events.none(data={"who": [Left(player="ann")]})
    events.none(data={"red": suit.RED})


def test_a_key_may_be_given_as_in_python_or_as_in_json(record):
    events = record("chat:A", scored={7: 100, 8: 50})
    events.one(data={7: 100})
    events.one(data={"7": 100})
    events.none(data={7: 50})


def test_a_rolled_back_event_stays_uncommitted_when_a_retry_reuses_its_id(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False)
    with recorded_events(relay) as events, Session(sqlite_engine) as session:
        relay.record(session, Event("room:A", "paid", "first try", event_id=ID))
        session.rollback()
        relay.record(session, Event("room:A", "paid", "retry", event_id=ID))
        session.commit()
    assert events.committed.one().data == "retry"
    assert events.matching(type="paid").uncommitted.one().data == "first try"
    assert repr(events).count("not committed") == 1


def test_data_that_cannot_be_copied_is_captured(record):
    events = record("chat:A", said={"board": orjson.Fragment(b"[1,2]")})
    events.one(data={"board": [1, 2]})
