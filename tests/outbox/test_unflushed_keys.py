"""A channel that is built from a generated key before the flush has ``None`` in its name."""

from datetime import timedelta

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from zzol_relay import Event, InvalidEventError

WAYS = {
    "record": lambda relay, session, event: relay.record(session, event),
    "record_all": lambda relay, session, event: relay.record_all(session, [Event("room:A", "other"), event]),
    "record_now": lambda relay, session, event: relay.record_now(session, event),
    "scheduled": lambda relay, session, event: relay.record(session, event, at=timedelta(hours=1)),
    "canceled": lambda relay, session, event: relay.cancel(session, channel=event.channel, name="turn"),
    "timer name": lambda relay, session, event: relay.record(session, "room", "t", at="1h", name=event.key),
    "canceled name": lambda relay, session, event: relay.cancel(session, channel="room", name=event.key),
}


class Base(DeclarativeBase):
    pass


class Room(Base):
    __tablename__ = "room"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def relay(sqlite_engine, make_relay):
    Base.metadata.create_all(sqlite_engine)
    return make_relay(sqlite_engine, start=False, mode="polling")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("channel", ["room:{}", "room:{}/chat"])
def test_a_channel_made_from_an_unflushed_key_is_refused(way, channel, relay, sqlite_engine):
    with Session(sqlite_engine) as session, session.begin():
        session.add(room := Room())
        with pytest.raises(InvalidEventError, match=r"Call session\.flush\(\)"):
            WAYS[way](relay, session, Event(channel.format(room.id), "opened"))


def test_a_flushed_session_and_other_names_are_accepted(relay, sqlite_engine):
    with Session(sqlite_engine) as session, session.begin():
        flushed = relay.record(session, "room:None", "opened")
        session.add(Room())
        other = relay.record(session, "room:Nonesuch", "opened")
    assert (flushed.channel, other.channel) == ("room:None", "room:Nonesuch")
