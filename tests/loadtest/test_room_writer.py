"""Which of the load test's own transactions roll back. No server is needed."""

from unittest.mock import Mock

import pytest

from tests.loadtest.measurements import plan_with
from tests.support.waiting import wait_until
from zzol_relay import Settings
from zzol_relay.loadtest.taps.room_writer import RoomWriter

pytestmark = pytest.mark.load


def written(url, rooms, transactions):
    """Return what each room was sent. The whole load is planned for a millisecond."""
    plan = plan_with(rooms=rooms, seconds=0.001, transactions=1000 * transactions)
    writer = RoomWriter(plan, Settings(database_url=url))
    writer.record = Mock()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("zzol_relay.loadtest.taps.room_writer.time", Mock(monotonic=lambda: 0.0))
        writer.start(0.0)
        wait_until(lambda: not writer.running)
    return writer.sent.values()


def test_a_small_run_rolls_back_a_transaction(sqlite_url):
    assert sum(len(sent.refused) for sent in written(sqlite_url, rooms=4, transactions=24)) == 1


def test_every_room_commits_although_the_rooms_take_turns(sqlite_url):
    assert all(sent.acknowledged for sent in written(sqlite_url, rooms=160, transactions=160 * 20))
