"""The application's ``LAST_INSERT_ID()`` survives the relay's statements within its transaction."""

import uuid
from contextlib import suppress

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.random_transactions import DRIVERS, with_session
from zzol_relay import Event, SequenceError

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]

INSERT = text("INSERT INTO purchase VALUES ()")
LAST_ID = text("SELECT LAST_INSERT_ID()")


def refused_sequence(relay, session):
    relay.record_now(session, "room:C", "t")
    with suppress(SequenceError):
        relay.record(session, Event("room:C", "t", sequence=1))


def before_a_prepared_statement(relay, session):
    session.execute(text("PREPARE nothing FROM 'DO 0'"))
    relay.record(session, "room:A", "t")
    session.execute(text("EXECUTE nothing"))


CALLS = {
    "staged": lambda relay, session: relay.record(session, "room:A", "t"),
    "several": lambda relay, session: relay.record_all(session, [Event(f"room:{each}", "t") for each in "ABABA"]),
    "now": lambda relay, session: relay.record_now(session, "room:A", "t"),
    "unordered": lambda relay, session: relay.record(session, "room", "t"),
    "unordered with an ID": lambda relay, session: relay.record(session, Event("room", "t", event_id=uuid.uuid4())),
    "timer": lambda relay, session: relay.record(session, "room:A", "t", at="1h"),
    "named timer": lambda relay, session: relay.record(session, "room:A", "t", at="1h", name="turn"),
    "canceled": lambda relay, session: relay.cancel(session, channel="room:B", name="turn"),
    "block": lambda relay, session: relay.block(session, "eve"),
    "refused": refused_sequence,
    "prepared": before_a_prepared_statement,
}


@pytest.fixture(autouse=True)
def purchases(engine):
    execute(engine, "CREATE TABLE purchase (id BIGINT AUTO_INCREMENT PRIMARY KEY) AUTO_INCREMENT = 7000")


@pytest.mark.parametrize("driver", DRIVERS)
def test_it_survives_every_call(producer, engine, driver):
    changed_by = []

    def play(session):
        for name, call in CALLS.items():
            generated = session.execute(INSERT).lastrowid
            call(producer, session)
            if session.scalar(LAST_ID) != generated:
                changed_by.append(name)
        session.commit()

    with_session(engine.url, driver, play)
    assert changed_by == []


@ON_ONE_DATABASE
def test_it_survives_the_commit_of_a_session_within_an_outer_transaction(producer, engine):
    with engine.begin() as connection:
        with Session(connection) as session, session.begin():
            generated = session.execute(INSERT).lastrowid
            producer.record(session, "room:A", "t")
        assert connection.scalar(LAST_ID) == generated
