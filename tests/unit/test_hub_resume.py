"""Clients that come back get every entry once and in order, or ``recovered: false``.

The test moves the stream step by step. tests/integration/test_resume.py uses a real one.
"""

import asyncio
import random
from typing import Any

import pytest

from tests.support.hub import FakeConnection, FakeSource, hubs, seen
from zzol_relay import AttachRefusedError
from zzol_relay.core.entry_ids import entry_order
from zzol_relay.hub import CLOSE_TRY_LATER, Snapshot
from zzol_relay.hub.recovery import parse_position
from zzol_relay.hub.replay_buffer import Message, ReplayBuffer


async def test_a_new_client_gets_a_position_and_all_later_entries(source, hub):
    source.deliver()
    source.add()
    connection = FakeConnection()
    attached = await hub.attach(connection, "A")
    assert (attached.recovered, attached.how, attached.id, attached.epoch) == (False, "fresh", "1-0", "e1")
    source.add("B")
    source.deliver()
    assert connection.ops("attached") == [
        {"op": "attached", "room": "A", "epoch": "e1", "id": "1-0", "recovered": False}
    ]
    assert seen(connection) == [2, 4]
    assert connection.ops("event")[0] == {
        "op": "event", "id": "2-0", "event_id": "", "room": "A", "type": "t", "data": 2, "sequence": None
    }  # fmt: skip


async def test_one_read_of_the_stream_serves_the_next_clients_too(source):
    source.add_many(10)
    async with hubs(source) as hub:
        source.hear()
        assert [(await hub.attach(FakeConnection(), "A", f"e1:{n}-0")).how for n in (3, 3, 5, 9)] == [
            "stream", "memory", "memory", "memory"
        ]  # fmt: skip
        assert source.reads == 1


@pytest.mark.parametrize(
    ("resume", "how"),
    [
        ("", "invalid"),
        ("e1", "invalid"),
        ("e1:", "invalid"),
        ("e1:5", "invalid"),
        ("e1:5-0 ", "invalid"),
        ("e1:-5-0", "invalid"),
        ("e1:+", "invalid"),
        ("e1:99999999999999999999-0", "invalid"),
        ("e1:٣-0", "invalid"),
        ("e1:5-0\n", "invalid"),
        ("e 1:5-0", "invalid"),
        (":5-0", "invalid"),
        ("\x00", "invalid"),
        ("x" * 10_000, "invalid"),
        ("e0:5-0", "epoch"),
        ("e1:8-0", "future"),
        ("e1:18446744073709551615-18446744073709551615", "future"),
        ("e1:1-0", "trimmed"),
    ],
)
async def test_a_client_that_cannot_resume_starts_afresh(resume, how, source):
    source.add_many(7)
    source.trimmed = 2
    async with hubs(source, replay_entries=1) as hub:
        source.hear()
        connection = FakeConnection()
        attached = await hub.attach(connection, "A", resume)
        assert (attached.recovered, attached.how, attached.id) == (False, how, "7-0")
        assert len(connection.messages) == 1


async def test_a_client_that_missed_too_much_starts_afresh(source):
    async with hubs(source, max_buffered=1500) as hub:
        await hub.attach(FakeConnection(), "A")
        source.deliver(20)
        assert (await hub.attach(FakeConnection(), "A", "e1:0-0")).how == "far"
        assert (await hub.attach(FakeConnection(), "A", "e1:15-0")).how == "memory"


async def test_waiting_for_the_stream_ends_after_a_time(source):
    async with hubs(source, attach_timeout=0.05) as hub:
        source.add_many(5)
        with pytest.raises(AttachRefusedError) as refused:
            await hub.attach(FakeConnection(), "A", "e1:4-0")
        assert refused.value.code == CLOSE_TRY_LATER
        assert len(hub) == 0


async def test_without_redis_clients_resume_from_memory_only():
    source = FakeSource()
    async with hubs(source, replay_entries=2) as hub:
        await hub.attach(FakeConnection(), "A")
        source.deliver(5)
        source.away = True
        assert (await hub.attach(FakeConnection(), "A", "e1:4-0")).how == "memory"
        assert (await hub.attach(FakeConnection(), "A", "e1:1-0")).how == "unavailable"
    source = FakeSource()
    source.away = True
    async with hubs(source) as hub:
        # Nobody can be told where the room stands.
        with pytest.raises(AttachRefusedError) as refused:
            await hub.attach(FakeConnection(), "A")
        assert refused.value.code == CLOSE_TRY_LATER


@pytest.mark.parametrize("given", ["", "2-0", "6-0"])
async def test_after_a_snapshot_come_the_entries_that_are_not_in_it(given, source, hub):
    """Also those that come while it is prepared. The hub waits if the snapshot is ahead of it."""
    await hub.attach(FakeConnection(), "A")
    source.deliver(3)

    async def snapshot(room: str) -> Snapshot:
        assert room == "A"
        source.add_many(4)
        source.hear(1)
        asyncio.get_running_loop().call_later(0.01, source.hear)
        await asyncio.sleep(0)
        messages = [b'{"op": "snapshot"}']
        return Snapshot(messages, given) if given else Snapshot.committed(messages)

    connection = FakeConnection()
    attached = await hub.attach(connection, "A", "invalid", snapshot)
    assert attached.id == (given or "3-0")
    await asyncio.sleep(0.02)
    assert [message["op"] for message in connection.messages[:2]] == ["attached", "snapshot"]
    assert connection.messages[0]["id"] == attached.id
    assert seen(connection) == list(range(entry_order(attached.id)[0] + 1, 8))
    # A client that can resume gets no snapshot.
    assert (await hub.attach(FakeConnection(), "A", "e1:5-0", snapshot)).recovered


@pytest.mark.parametrize("trimmed", [0, 3, 4, 5])
async def test_a_snapshot_may_be_older_than_the_stream(trimmed, source, hub):
    """Perhaps nothing has happened in the room since."""
    source.deliver(5)
    source.trimmed = trimmed
    connection = FakeConnection()
    snapshot = Snapshot([b'{"op": "event", "data": "up to 3"}'], "3-0")
    attached = await hub.attach(connection, "A", None, lambda room: snapshot)
    assert (attached.recovered, attached.id) == (False, "3-0" if trimmed < 5 else "5-0")
    source.deliver()
    assert seen(connection) == ["up to 3", *range(max(3, trimmed) + 1, 7)]


async def test_a_snapshot_may_contain_entries_that_redis_has_lost(source):
    """The client gets all that the hub has of the room."""
    async with hubs(source) as hub:
        await hub.attach(FakeConnection(), "A")
        source.add()
        source.hear()
        connection = FakeConnection()
        attached = await hub.attach(connection, "A", None, lambda room: Snapshot([], "9-0"))
        assert (attached.id, seen(connection)) == ("1-0", [1])


async def test_if_too_much_follows_a_snapshot_the_oldest_messages_are_left_out(source):
    async with hubs(source, max_buffered=1500) as hub:
        await hub.attach(FakeConnection(), "A")
        source.deliver(20)
        connection = FakeConnection()
        await hub.attach(connection, "A", None, lambda room: Snapshot([], "0-0"))
        numbers = seen(connection)
        assert 1 < len(numbers) < 20
        assert numbers == list(range(21 - len(numbers), 21))


@pytest.mark.parametrize("place", ["", "1700000000000", "latest", None])
def test_a_snapshot_needs_the_id_of_an_entry(place):
    with pytest.raises(ValueError, match="must be the id of the last entry in the snapshot"):
        Snapshot([], place)


@pytest.mark.parametrize("seed", range(40))
async def test_each_entry_comes_once_in_any_interleaving(seed, source):
    """New entries, reads of new and old entries, and clients that enter, in random order. Buffers overflow. Snapshots
    are of any age, and may be ahead of the hub."""
    chance = random.Random(seed)
    for _ in range(chance.randrange(10)):
        source.add(chance.choice("AB"))
    async with hubs(source, replay_entries=chance.choice((1, 3, 100))) as hub:
        clients: list[tuple[FakeConnection, int | None, asyncio.Task[Any]]] = []
        for _ in range(120):
            match chance.randrange(8):
                case 0 | 1 | 2:
                    source.add(chance.choice("AAB"))
                case 3 | 4:
                    source.hear(chance.choice((1, 2, 5)))
                case 5:
                    source.gate.set() if chance.random() < 0.6 else source.gate.clear()
                case 6:
                    await asyncio.sleep(0)
                case 7:
                    connection = FakeConnection()
                    place = chance.randrange(len(source.entries) + 1)

                    def snapshot(_: str, place: int = place) -> Snapshot:
                        return Snapshot([], f"{place}-0")

                    match chance.randrange(10):
                        case 0:
                            attaching, begins = hub.attach(connection, "A"), None
                        case 1 | 2 | 3:
                            attaching, begins = hub.attach(connection, "A", None, snapshot), place
                        case _:
                            attaching, begins = hub.attach(connection, "A", f"e1:{place}-0"), None
                    clients.append((connection, begins, asyncio.create_task(attaching)))
        source.gate.set()
        for _ in range(5):
            await asyncio.sleep(0)
            source.hear()
        source.add("A")
        for _ in range(5):
            await asyncio.sleep(0)
            source.hear()
        for connection, begins, task in clients:
            attached = await task
            begin = entry_order(attached.id)[0] if begins is None else begins
            wanted = [n for n, e in enumerate(source.entries, 1) if e.key == "A" and n > begin]
            assert seen(connection) == wanted, (attached, seed)
        assert len(clients) > 3


def test_a_replay_buffer_stays_within_its_limits():
    buffer = ReplayBuffer("A", 0, "5-0", max_entries=3, max_bytes=10)
    for number in (6, 7, 8, 9):
        buffer.append(Message(f"{number}-0", b"x"))
    assert (len(buffer), buffer.start) == (3, "6-0")
    assert not buffer.prepend("5-0", [Message("6-0", b"x")])
    buffer.append(Message("10-0", b"y" * 11))
    assert (len(buffer), buffer.bytes) == (0, 0)


def test_a_position_is_normalised():
    assert parse_position("e:007-01") == ("e", "7-1")
