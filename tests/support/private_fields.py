"""Models with fields that must not be sent, and helpers that show what a relay sends."""

import dataclasses
import logging

import sqlmodel
from pydantic import BaseModel, Field, PlainSerializer
from sqlalchemy.orm import registry

from zzol_relay import Event
from zzol_relay.typed.declarations import EventTypes

SECRET = "hunter2"


class User(BaseModel):
    name: str


class Account(User):
    password_hash: str = SECRET


class Table(sqlmodel.SQLModel, registry=registry()):
    pass


class UserRow(Table, table=True):
    name: str = sqlmodel.Field(primary_key=True)
    password_hash: str = SECRET


@dataclasses.dataclass
class MappedRow:
    name: str
    password_hash: str = SECRET


ANN = Account(name="ann")
AS_DICT = {"name": "ann", "password_hash": SECRET}


def sender(model):
    """A function that returns the JSON which a relay would send for some data."""
    types = EventTypes()
    types.declare("room", {"joined": model})
    return lambda data: types.check(Event("room:A", "joined", data), data, 2**30).decode()


def warnings(caplog):
    return [str(each.msg) for each in caplog.records if each.levelno == logging.WARNING]


def row(**columns):
    return dataclasses.make_dataclass("Row", columns)(**columns)


class Login(User):
    password_hash: str = Field(exclude=True)


class Seat(BaseModel):
    name: str


class Hand(Seat):
    cards: list[str] = [SECRET]


class Dealer(BaseModel):
    name: str
    cards: list[str]


def by_name(seats):
    return sorted(seats, key=lambda seat: seat.name)


HANDS = [Hand(name="bob"), Hand(name="ann")]
SEATS = [{"name": "ann"}, {"name": "bob"}]
DEALER = {"name": "zoe", "cards": ["ace"]}
SORTED = PlainSerializer(by_name)
