"""What a run with ``--target`` says about dead letters. The players are left out."""

import datetime
from unittest.mock import MagicMock, Mock

import pytest
from sqlalchemy import insert

from tests.loadtest.measurements import plan_with
from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.loadtest.game import session

pytestmark = pytest.mark.load


@pytest.fixture
def database(sqlite_engine):
    return Database(sqlite_engine, Settings())


@pytest.fixture
def run(sqlite_url, monkeypatch):
    def run_with(during_load):
        def load(result, *rest):
            result.total.counts.update(sent=1, acknowledged=1, delivered=1)
            return Mock(run=during_load)

        monkeypatch.setattr(session, "Script", Mock())
        monkeypatch.setattr(session, "start_scripted_players", MagicMock())
        monkeypatch.setattr(session, "Load", load)
        return session.run(plan_with(script="players.py", settings=Settings(database_url=sqlite_url)), Mock())

    return run_with


def add_dead_letter(database, entry_id):
    now = datetime.datetime.now(datetime.UTC).replace(tzinfo=None)
    row = {"consumer": "payout", "stream_key": "room", "entry_id": entry_id, "channel": "room:A", "fields": b""}
    row |= {"status": Status.DEAD_LETTER.value, "deliveries": 1, "replays": 0, "created_at": now, "updated_at": now}
    with database.engine.begin() as connection:
        connection.execute(insert(database.tables.inbox_dead_letter), row)


def test_new_dead_letters_are_reported_but_do_not_fail_the_run(run, database):
    add_dead_letter(database, "1-0")
    result = run(lambda: add_dead_letter(database, "2-0"))
    assert result.passed
    assert "1 new dead letter appeared" in result.headline


def test_unreadable_dead_letters_do_not_fail_the_run(run, database):
    with database.engine.begin() as connection:
        database.tables.inbox_dead_letter.drop(connection)
    result = run(Mock())
    assert result.passed
    assert "could not read the dead letters" in " ".join(result.remarks)
