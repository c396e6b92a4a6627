"""The ways to record and commit an event with a synchronous session."""

from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.outbox import column

WAYS = {
    "now": lambda relay, session, channel: relay.record_now(session, channel, "sync"),
    "at the commit": lambda relay, session, channel: relay.record(session, channel, "sync"),
}


def commit(relay, engine, channel="room:A", way="at the commit"):
    with Session(engine) as session, session.begin():
        session.execute(text("SET SESSION innodb_lock_wait_timeout = 10"))
        WAYS[way](relay, session, channel)


def types(engine):
    return column(engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id")
