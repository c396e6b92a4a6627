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
from zzol_relay.loadtest.game.player_group import Played

pytestmark = pytest.mark.load


@pytest.fixture
def database(sqlite_engine):
    return Database(sqlite_engine, Settings())


@pytest.fixture
def run(sqlite_url, monkeypatch):
    def run_with(during_load, *thresholds):
        def load(result, groups, watcher, game):
            game._played.append(Played({"room:A", "B"}, set(), set()))
            result.total.counts.update(sent=1, acknowledged=1, delivered=1)
            return Mock(run=during_load)

        monkeypatch.setattr(session, "Script", Mock())
        monkeypatch.setattr(session, "start_scripted_players", MagicMock())
        monkeypatch.setattr(session, "Load", load)
        plan = plan_with(*thresholds, script="players.py", settings=Settings(database_url=sqlite_url))
        return session.run(plan, Mock())

    return run_with


def add_dead_letter(database, entry_id, channel="room:A"):
    now = datetime.datetime.now(datetime.UTC).replace(tzinfo=None)
    row = {"consumer": "payout", "stream_key": "room", "entry_id": entry_id, "channel": channel, "fields": b""}
    row |= {"status": Status.DEAD_LETTER.value, "deliveries": 1, "replays": 0, "created_at": now, "updated_at": now}
    with database.engine.begin() as connection:
        connection.execute(insert(database.tables.inbox_dead_letter), row)


@pytest.mark.parametrize(
    ("channel", "thresholds", "headline"),
    [
        ("room:A", (), "Failed: 1 dead letter."),
        ("room:B", (), "Failed: 1 dead letter."),
        ("room:A", ("dead_letters<=1",), "Passed"),
        ("room:A", ("dead_letters<1",), "Failed: missed the threshold dead_letters < 1 (dead_letters was 1)."),
        ("room:C", (), "1 new dead letter appeared in channels that no player used."),
    ],
)
def test_new_dead_letters_in_the_channels_of_the_players_fail_the_run(channel, thresholds, headline, run, database):
    add_dead_letter(database, "1-0")
    result = run(lambda: add_dead_letter(database, "2-0", channel), *thresholds)
    assert headline in result.headline
    assert result.passed == (not headline.startswith("Failed"))


def test_unreadable_dead_letters_do_not_fail_the_run(run, database):
    with database.engine.begin() as connection:
        database.tables.inbox_dead_letter.drop(connection)
    result = run(Mock())
    assert result.passed
    assert "could not read the dead letters" in " ".join(result.remarks)
