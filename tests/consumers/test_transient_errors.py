"""Failures that an event has not caused cost it no attempt, and end when their cause does."""

from contextlib import suppress

import pytest
from sqlalchemy import false, text
from sqlalchemy.exc import DBAPIError

from tests.support.consumers import add_numbers, add_replays, inbox
from tests.support.databases import ON_ONE_DATABASE, TABLES, change_user, create_user
from tests.support.outbox import execute
from tests.support.waiting import wait_until
from zzol_relay import BrokerUnavailableError, RetryLater, Settings
from zzol_relay.base.database.connections.connection import Database

pytestmark = pytest.mark.usefixtures("relay_tables")


@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("other", "is_wrapped", "outcome"),
    [
        (BrokerUnavailableError("down"), False, "applied"),
        pytest.param(RetryLater(after=0), False, "applied", marks=pytest.mark.extended),
        pytest.param(ValueError("a bug"), False, "dead", marks=pytest.mark.extended),
        pytest.param(BrokerUnavailableError("down"), True, "dead", marks=pytest.mark.extended),
    ],
)
def test_a_group_costs_an_attempt_only_if_a_member_does(
    other, is_wrapped, outcome, engine, start_consumer, redis_client
):
    calls = []

    def handler(session, event):
        calls.append(event)
        if len(calls) > 1:
            return
        try:
            session.execute(text("SELECT * FROM missing"))
        except DBAPIError as error:
            group = ExceptionGroup("tasks", [error, ExceptionGroup("nested", [other])])
        if is_wrapped:
            raise ValueError("no payout") from group
        raise group

    add_numbers(redis_client, "A", [1])
    start_consumer(handler, max_attempts=1)
    wait_until(lambda: inbox(engine))
    assert inbox(engine) == {outcome: 1}


@pytest.mark.extended
@pytest.mark.parametrize("privileges", ["INSERT, UPDATE", "INSERT"])
def test_a_consumer_continues_when_its_privileges_return(
    privileges, engine, make_engine, start_consumer, redis_client, effects, caplog
):
    url = create_user(engine)
    user = f"'{url.username}'@'127.0.0.1'"
    start_consumer(on=make_engine(url), max_attempts=1, reconnect_delay=0.01, reconnect_delay_max=0.05)
    add_numbers(redis_client, "A", [1])
    effects.wait_for(1)

    execute(engine, f"REVOKE {privileges} ON `{url.database}`.* FROM {user}")
    change_user(engine, url, "ACCOUNT UNLOCK")
    add_numbers(redis_client, "A", [2, 3])
    add_numbers(redis_client, "B", [1])
    add_replays(engine, [("C", 1)])
    wait_until(lambda: "could not record a failed attempt" in caplog.text)

    execute(engine, f"GRANT {privileges} ON `{url.database}`.* TO {user}")
    effects.wait_for(5)
    assert effects.of("A") == [1, 2, 3]


def test_one_denied_statement_replaces_all_of_our_connections(engine, request):
    url = create_user(engine, "SELECT")
    database = Database(url.render_as_string(hide_password=False), Settings())
    request.addfinalizer(database.dispose)
    write = TABLES.lease.delete().where(false())
    with database.engine.connect(), database.engine.connect():
        execute(engine, f"GRANT DELETE ON `{url.database}`.* TO '{url.username}'@'127.0.0.1'")
    # Some servers apply the grant to open sessions.
    with suppress(DBAPIError):
        database.run("test", lambda connection: connection.execute(write))
    with database.engine.connect() as first, database.engine.connect() as second:
        first.execute(write)
        second.execute(write)


def test_a_connection_whose_setup_fails_is_not_retained(engine, request, monkeypatch):
    url = create_user(engine)
    database = Database(url.render_as_string(hide_password=False), Settings())
    request.addfinalizer(database.dispose)
    monkeypatch.setattr("zzol_relay.base.database.connections.connection.limits_of_relay", lambda timeout: "no = 1")
    with pytest.raises(DBAPIError):
        database.engine.connect()
    assert not database._pooled
