"""Start, stop, limits and maintenance of a hub."""

import asyncio
from typing import Any

import pytest

from tests.support.hub import FakeConnection, hubs, seen
from tests.support.waiting import until
from zzol_relay import AttachRefusedError
from zzol_relay.hub import CLOSE_RESTART, CLOSE_SLOW, Hub


async def test_a_restarted_hub_has_no_gaps(source):
    hub = Hub(source, tokens=None)
    await hub.start()
    old, late, back = FakeConnection(), FakeConnection(), FakeConnection()
    await hub.attach(old, "A")
    source.deliver()
    await hub.stop()
    assert (old.closed_with, len(hub), len(hub._buffers), hub._buffers.bytes) == ([CLOSE_RESTART], 0, 0, 0)
    with pytest.raises(AttachRefusedError) as refused:
        await hub.attach(late, "A")
    assert refused.value.code == CLOSE_RESTART
    # An entry that comes while the hub is stopped. The source starts after it.
    source.add()
    source.heard = 2
    async with hub:
        source.deliver()
        assert (await hub.attach(back, "A", "e1:0-0")).recovered
        assert (seen(old), seen(back)) == ([1], [1, 2, 3])


async def test_a_cancelled_start_leaves_no_task_behind(source):
    source.start_gate.clear()
    hub = Hub(source, tokens=None)
    before = asyncio.all_tasks()
    starting = asyncio.create_task(hub.start())
    await asyncio.sleep(0.01)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    assert asyncio.all_tasks() == before
    source.start_gate.set()
    async with hub:
        assert (await hub.attach(FakeConnection(), "A")).epoch == "e1"


async def test_rooms_and_hubs_have_a_connection_limit(source):
    async with hubs(source, connections=4, room_connections=2) as hub:
        first = FakeConnection()
        await hub.attach(first, "A")
        await hub.attach(FakeConnection(), "A")
        with pytest.raises(AttachRefusedError, match="the room is full"):
            await hub.attach(FakeConnection(), "A")
        await hub.attach(first, "B")
        await hub.attach(FakeConnection(), "B")
        await hub.attach(FakeConnection(), "C")
        with pytest.raises(AttachRefusedError, match="the server is full"):
            await hub.attach(FakeConnection(), "C")
        # Entering a room again does not count twice.
        await hub.attach(first, "B")
        assert (hub.size("A"), hub.size("B"), len(hub)) == (2, 2, 4)
        hub.detach(first)
        await hub.attach(FakeConnection(), "A")
        hub.draining = True
        with pytest.raises(AttachRefusedError) as refused:
            await hub.attach(FakeConnection(), "D")
        assert refused.value.code == CLOSE_RESTART


async def test_the_room_limit_holds_when_two_clients_enter_at_the_same_time(source):
    source.add()
    async with hubs(source, room_connections=1) as hub:
        source.hear()
        source.gate.clear()
        two = [asyncio.create_task(hub.attach(FakeConnection(), "A", "e1:0-0")) for _ in range(2)]
        await asyncio.sleep(0)
        source.gate.set()
        done = await asyncio.gather(*two, return_exceptions=True)
        assert [type(each).__name__ for each in done] == ["Attached", "AttachRefusedError"]
        assert hub.size("A") == 1


async def test_replay_buffers_share_a_memory_limit_and_are_removed_when_unused(source):
    async with hubs(source, replay_total_bytes=2000, replay_linger=0.01) as hub:
        gone = FakeConnection()
        await hub.attach(gone, "A")
        for room in "BC":
            await hub.attach(FakeConnection(), room)
        for _ in range(200):
            source.add("ABC"[len(source.entries) % 3])
            source.hear()
            assert hub._buffers.bytes <= 2000
        assert hub._buffers.bytes == sum(room.bytes for room in hub._buffers)
        hub.detach(gone)
        hub._maintenance.check_rooms(1000.0)
        source.add("B")
        source.hear()
        hub._maintenance.check_rooms(1001.0)
        assert hub._buffers.get("A") is None
        assert hub._buffers.bytes == sum(room.bytes for room in hub._buffers)
        assert len(hub._buffers) == 2
        # The memory is full. Clients resume from the stream instead.
        assert (await hub.attach(FakeConnection(), "B", "e1:100-0")).how == "stream"


async def test_buffers_of_empty_rooms_do_not_pile_up(source):
    async with hubs(source, connections=5) as hub:
        for number in range(100):
            connection = FakeConnection()
            await hub.attach(connection, f"R{number}")
            hub.detach(connection)
            hub._maintenance.check_rooms(float(number))
            assert len(hub._buffers) <= 10


async def test_a_stuck_client_is_closed_and_a_slow_one_is_not(source):
    async with hubs(source, stall_timeout=10.0) as hub:
        stuck, slow, closed = FakeConnection(buffered=10), FakeConnection(buffered=10), FakeConnection()
        for connection in (stuck, slow, closed):
            await hub.attach(connection, "A")
        closed.closed_with.append(1000)
        for second in range(0, 30, 2):
            slow.sent += 1
            hub._maintenance.check_connections(100.0 + second)
        assert stuck.aborted == [CLOSE_SLOW]
        assert not slow.closed
        assert hub.connections() == (slow,)
        assert list(hub._maintenance._unsent) == [slow]


async def test_clients_of_a_quiet_room_get_their_position(source):
    """Otherwise they could not resume after their last entry was trimmed, though they have missed nothing."""
    async with hubs(source, position_interval=5.0) as hub:
        connection = FakeConnection()
        await hub.attach(connection, "A")
        source.deliver(3, "B")
        room = hub._buffers.get("A")
        assert room is not None
        hub._maintenance.check_rooms(room.position_at + 4.9)
        assert connection.ops("position") == []
        hub._maintenance.check_rooms(room.position_at + 5.1)
        assert connection.ops("position") == [{"op": "position", "room": "A", "id": "3-0"}]


async def test_an_entry_that_cannot_be_rendered_is_left_out(source):
    calls: list[str] = []

    def render(entry: Any) -> bytes | None:
        calls.append(entry.id)
        if entry.id == "2-0":
            raise ValueError("bad")
        if entry.id == "5-0":
            return '{"op": "event", "data": "not bytes"}'  # type: ignore[return-value]
        return None if entry.id == "3-0" else b'{"op":"event","data":%s}' % entry.data

    async with Hub(source, render, tokens=None) as hub:
        one, two = FakeConnection(), FakeConnection()
        await hub.attach(one, "A")
        await hub.attach(two, "A")
        source.deliver(5)
        assert seen(one) == seen(two) == [1, 4]
        # Each entry is rendered once, and all connections get the same object.
        assert calls == ["1-0", "2-0", "3-0", "4-0", "5-0"]
        assert one.written[-1] is two.written[-1]


async def test_a_broken_connection_does_not_stop_the_check_of_the_others(source):
    async with hubs(source, stall_timeout=0.1) as hub:
        broken, gone = FakeConnection(), FakeConnection()
        await hub.attach(broken, "A")
        await hub.attach(gone, "A")
        del broken.buffered
        gone.close(1006, "")
        await until(lambda: len(hub) == 0, timeout=5)
