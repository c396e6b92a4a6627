"""An event that carries a row has the values that the transaction commits."""

import dataclasses
import json
from typing import ClassVar

import msgspec
import pytest
import sqlmodel
from pydantic import BaseModel
from sqlalchemy import Column, ForeignKey, Integer, literal_column
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, registry, relationship

from tests.support.outbox import column


class Base(DeclarativeBase):
    pass


class Agent(Base):
    __tablename__ = "agent"
    id: Mapped[int] = mapped_column(primary_key=True)


class Ticket(Base):
    __tablename__ = "ticket"
    id: Mapped[int] = mapped_column(primary_key=True)
    version: Mapped[int] = mapped_column()
    assignee_id: Mapped[int | None] = mapped_column(ForeignKey("agent.id"))
    assignee: Mapped[Agent | None] = relationship()
    __mapper_args__: ClassVar = {"version_id_col": version}


class PublicTicket(BaseModel):
    id: int | None
    version: int | None
    assignee_id: int | None


class Replaced(BaseModel):
    old: PublicTicket
    new: PublicTicket


class Closed(BaseModel):
    ticket: PublicTicket
    watchers: list[int]


@dataclasses.dataclass(slots=True)
class Watchers:
    ids: object


@dataclasses.dataclass
class UndeclaredWatchers:
    given: dataclasses.InitVar[object]

    def __post_init__(self, given):
        self.ids = given


class PublicWatchers(BaseModel):
    ids: list[int]


class Merged(BaseModel):
    ticket: PublicTicket
    watchers: PublicWatchers


class Table(sqlmodel.SQLModel, registry=registry()):
    pass


class Score(Table, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    points: int
    edits: int = sqlmodel.Field(default=0, sa_column=Column(Integer, onupdate=literal_column("edits + 1")))


@pytest.fixture
def relay(sqlite_engine, make_relay):
    Base.metadata.create_all(sqlite_engine)
    with Session(sqlite_engine) as session, session.begin():
        session.add_all([Ticket(id=1, assignee=Agent(id=1)), Agent(id=2)])
    relay = make_relay(sqlite_engine, start=False, mode="polling")
    relay.declare("room", changed=PublicTicket, replaced=Replaced, closed=Closed, merged=Merged)
    return relay


def stored(engine, table="zzol_outbox_event"):
    return [json.loads(each) for each in column(engine, f"SELECT payload FROM {table} ORDER BY id")]


@pytest.mark.parametrize("options", [{}, {"at": "1h"}, {"at": "1h", "name": "turn"}], ids=["event", "timer", "named"])
def test_a_changed_row_is_read_after_the_flush(relay, sqlite_engine, options):
    with Session(sqlite_engine) as session, session.begin():
        bob, ticket = session.get(Agent, 2), session.get(Ticket, 1)
        ticket.assignee = bob
        relay.record(session, "room:A", "changed", ticket, **options)
    table = "zzol_outbox_scheduled" if options else "zzol_outbox_event"
    assert stored(sqlite_engine, table) == [{"id": 1, "version": 2, "assignee_id": 2}]


def test_a_deleted_row_is_read_before_the_flush_and_a_new_one_after_it(relay, sqlite_engine):
    with Session(sqlite_engine) as session, session.begin():
        old, new = session.get(Ticket, 1), Ticket(assignee=session.get(Agent, 2))
        session.delete(old)
        session.expire(old, ["assignee_id"])
        session.add(new)
        relay.record(session, "room:A", "replaced", {"old": old, "new": new})
    assert stored(sqlite_engine) == [
        {"old": {"id": 1, "version": 1, "assignee_id": 1}, "new": {"id": 2, "version": 1, "assignee_id": 2}}
    ]


def test_without_autoflush_nothing_is_flushed(relay, sqlite_engine):
    with Session(sqlite_engine, autoflush=False) as session, session.begin():
        session.add(ticket := Ticket())
        relay.record(session, "room:A", "changed", ticket)
        assert ticket in session.new


def test_an_untyped_row_gets_back_the_columns_that_the_flush_has_expired(sqlite_engine, make_relay):
    Table.metadata.create_all(sqlite_engine)
    relay = make_relay(sqlite_engine, start=False, mode="polling")
    with Session(sqlite_engine) as session, session.begin():
        session.add(score := Score(points=1))
        relay.record(session, "room:A", "scored", score)
        score.points = 2
        relay.record(session, "room:A", "scored", {"scores": [score]})
    assert stored(sqlite_engine) == [
        {"id": 1, "points": 1, "edits": 0},
        {"scores": [{"id": 1, "points": 2, "edits": 1}]},
    ]


def test_an_iterator_beside_a_deleted_row_keeps_its_items(relay, sqlite_engine):
    with Session(sqlite_engine) as session, session.begin():
        session.delete(ticket := session.get(Ticket, 1))
        relay.record(session, "room:A", "closed", {"ticket": ticket, "watchers": (each for each in (1, 2))})
    assert stored(sqlite_engine) == [{"ticket": {"id": 1, "version": 1, "assignee_id": 1}, "watchers": [1, 2]}]


@pytest.mark.parametrize("holder", [Watchers, UndeclaredWatchers, msgspec.defstruct("Watchers", ["ids"])])
def test_an_iterator_in_a_dataclass_or_struct_keeps_its_items(holder, relay, sqlite_engine):
    with Session(sqlite_engine) as session, session.begin():
        session.delete(ticket := session.get(Ticket, 1))
        relay.record(session, "room:A", "merged", {"ticket": ticket, "watchers": holder(each for each in (1, 2))})
    assert stored(sqlite_engine)[0]["watchers"] == {"ids": [1, 2]}
