"""A run with stages must deliver an event to a room that has begun its load. No server is needed."""

import dataclasses
from unittest.mock import AsyncMock, Mock

import pytest

from tests.loadtest.measurements import meter_with, staged
from zzol_relay.loadtest.game.connection import Connection
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.game.room import Room
from zzol_relay.loadtest.game.shared import Shared

pytestmark = pytest.mark.load


@pytest.mark.parametrize(("stages", "delivers_under_load"), [("3s:3 2s:1", False), ("2s:2 2s:1 1s:1", True)])
async def test_only_deliveries_after_a_rooms_join_count(monkeypatch, stages, delivers_under_load):
    monkeypatch.setattr(Connection, "open", AsyncMock())
    plan = dataclasses.replace(staged(stages), targets=("ws://127.0.0.1:1/ws",), players=1, publishers=0)
    shared = Shared(5, None, load_has_begun=True)

    def deliver():
        room.devices[0].connection.on_publication("room:A", Mock(tags={}))

    async def join(player):
        await player.enter("room:A")
        deliver()

    room = Room(plan, shared, Mock(join=join), 1)
    await room.join()
    if delivers_under_load:
        await room.play(0.0, Mock())
        deliver()
    await room.devices[0].close()
    result = GameResult(plan, "here", whole_seconds=5)
    result.add(0, shared.meter.take())
    result.add(1, meter_with({}, sent=1, acknowledged=1))
    assert result.untested == ("" if delivers_under_load else "no event reached a player")
