"""A dataclass row in an event's data has all its columns, even if a flush or a commit has expired them."""

import json

import pytest
from sqlalchemy import create_engine, literal_column
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, defer, load_only, mapped_column

from tests.support.outbox import column, execute
from zzol_relay import InvalidEventError
from zzol_relay.base.events.data import encode_data


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seat"
    id: Mapped[int] = mapped_column(primary_key=True)
    chips: Mapped[int]
    note: Mapped[str | None] = mapped_column(init=False)
    version: Mapped[int] = mapped_column(init=False, server_default="0", onupdate=literal_column("version + 1"))
    secret: Mapped[str | None] = mapped_column(init=False, deferred=True)


@pytest.mark.parametrize("autoflush", [True, False])
def test_a_recorded_row_has_all_its_columns(sqlite_engine, make_relay, autoflush):
    Base.metadata.create_all(sqlite_engine)
    relay = make_relay(sqlite_engine, mode="polling", worker=False, start=False)
    with Session(sqlite_engine, autoflush=autoflush) as session:
        session.add(seat := Seat(1, 10))
        session.flush()
        relay.record(session, "room:A", "inserted", seat)
        seat.chips = 20
        if not autoflush:
            session.flush()
        relay.record(session, "room:A", "updated", seat)
        session.commit()
        relay.record(session, "room:A", "expired", {"seats": [seat]})
        session.commit()
    payloads = column(sqlite_engine, "SELECT payload FROM zzol_outbox_event ORDER BY sequence")
    inserted, updated = ({"id": 1, "chips": chips, "note": None, "version": n} for n, chips in enumerate((10, 20)))
    assert list(map(json.loads, payloads)) == [inserted, updated, {"seats": [updated]}]


def test_a_row_that_cannot_be_loaded_is_not_sent_without_its_columns(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/seats.db")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(seat := Seat(1, 10))
        session.commit()
        with Session(engine) as other:
            assert encode_data(other.get(Seat, 1, options=[load_only(Seat.id)]), 1000) == b'{"id":1}'
        execute(engine, "DROP TABLE seat")
        with pytest.raises(OperationalError):
            encode_data(seat, 1000)
    with pytest.raises(InvalidEventError, match=r"Seat has no value for .*chips.*session\.refresh"):
        encode_data(seat, 1000)
    engine.dispose()


@pytest.mark.parametrize("option", [defer(Seat.chips), defer(Seat.chips, raiseload=True), load_only(Seat.note)])
def test_a_column_that_the_query_deferred_is_not_loaded_after_a_commit(sqlite_engine, option):
    Base.metadata.create_all(sqlite_engine)
    execute(sqlite_engine, "INSERT INTO seat (id, chips) VALUES (1, 10)")
    with Session(sqlite_engine) as session:
        seat = session.get(Seat, 1, options=[option])
        before = json.loads(encode_data(seat, 1000))
        session.commit()
        with pytest.raises(InvalidEventError, match=r"loader options.*session\.refresh"):
            encode_data(seat, 1000)
        session.refresh(seat)
        assert json.loads(encode_data(seat, 1000)) == before
        assert "chips" not in before


def test_a_detached_row_is_sent_without_the_columns_that_were_never_fetched(sqlite_engine):
    Base.metadata.create_all(sqlite_engine)
    with Session(sqlite_engine, expire_on_commit=False) as session:
        session.add(seat := Seat(1, 10))
        session.flush()
        seat.chips = 20
        session.commit()
    assert json.loads(encode_data(seat, 1000)) == {"id": 1, "chips": 20, "note": None}
