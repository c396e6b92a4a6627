"""Garbage collection does not stop a race."""

import gc

import pytest

from game_server.runtime import is_gc_due, scheduled_gc
from tests.support.rooms import lobby, started

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("seconds", "idle", "due"),
    [(59.0, True, False), (60.0, True, True), (60.0, False, False), (599.0, False, False), (600.0, False, True)],
)
def test_full_collections_wait_until_the_server_is_idle_but_not_for_ever(seconds, idle, due):
    assert is_gc_due(seconds, idle) is due


async def test_python_starts_no_full_collection_while_the_server_schedules_them(request):
    gc.unfreeze()
    request.addfinalizer(gc.freeze)
    before = gc.get_threshold()
    async with scheduled_gc(lambda: True):
        assert gc.get_threshold()[2] > 1_000_000
        assert gc.get_freeze_count() > 0
    assert gc.get_threshold() == before
    assert gc.get_freeze_count() == 0


@pytest.mark.parametrize("room", [lobby().state, started("racing").state, started("cards").state])
def test_the_collector_does_not_look_at_rooms(room):
    """There are thousands of them."""
    assert not gc.is_tracked(room)
    assert not any(gc.is_tracked(player) for player in room.players)
