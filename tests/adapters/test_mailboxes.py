"""The groups and queues of the channel layer."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
from channels.exceptions import ChannelFull

from zzol_relay.django.channels import mailboxes
from zzol_relay.django.channels.mailboxes import MAX_QUEUE_BYTES, Mailboxes, Send


def broadcast(boxes, message):
    with boxes.batch():
        boxes.apply(Send(message, group="g"))


async def test_a_full_queue_fails_only_its_own_socket(caplog):
    boxes = Mailboxes()
    boxes.join("g", "stuck")
    boxes.join("g", "reader")
    message = bytes(MAX_QUEUE_BYTES // 100)
    for _ in range(2):
        for _ in range(110):
            broadcast(boxes, message)
            assert await boxes.receive("reader") is message
        with pytest.raises(ChannelFull):
            await boxes.receive("stuck")
    assert [(each.levelname, each.channel_name) for each in caplog.records] == [("ERROR", "stuck")] * 2


async def test_a_drained_queue_has_its_whole_capacity_again(monkeypatch):
    """The messages are small, so that most of their cost is not their content."""
    monkeypatch.setattr(mailboxes, "MAX_QUEUE_BYTES", 10_000)
    boxes = Mailboxes()
    boxes.join("g", "a")
    for _ in range(2):
        for _ in range(130):
            broadcast(boxes, b"0123456789")
        for _ in range(130):
            await boxes.receive("a")
    for _ in range(140):
        broadcast(boxes, b"0123456789")
    with pytest.raises(ChannelFull):
        await boxes.receive("a")


async def test_a_cancelled_receive_loses_nothing():
    boxes = Mailboxes()
    boxes.join("g", "a")
    receiving = asyncio.create_task(boxes.receive("a"))
    await asyncio.sleep(0)
    broadcast(boxes, b"1")
    receiving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await receiving
    assert await boxes.receive("a") == b"1"


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(mailboxes, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


async def connect(boxes, name, *, reads):
    boxes.open(name)
    boxes.join("g", name)
    if reads:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await boxes.receive(name)


async def test_only_the_mailbox_of_a_socket_that_has_ended_expires(clock):
    boxes = Mailboxes()
    await connect(boxes, "busy", reads=True)
    await asyncio.gather(connect(boxes, "ended", reads=True), connect(boxes, "idle", reads=True))
    receiving = asyncio.create_task(boxes.receive("idle"))
    await asyncio.sleep(0)
    for seconds, members in ((59, ["busy", "ended", "idle"]), (600, ["busy", "idle"]), (10**6, ["idle"])):
        clock.now = seconds
        boxes.sweep()
        assert [name for name in ("busy", "ended", "idle") if boxes.membership("g", name)] == members
    receiving.cancel()


async def test_a_command_that_is_busy_keeps_its_groups_for_a_day(clock):
    """Each ``async_to_sync()`` has a task of its own."""
    boxes = Mailboxes()
    await asyncio.create_task(connect(boxes, "command", reads=False))
    for busy_seconds in (75, 86_000):
        clock.now += busy_seconds
        boxes.sweep()
        broadcast(boxes, b"1")
        assert await asyncio.wait_for(boxes.receive("command"), 5) == b"1"
    clock.now += 86_401
    boxes.sweep()
    assert "command" not in boxes


async def test_a_command_that_stays_away_keeps_only_its_newest_messages(clock, caplog):
    boxes = Mailboxes()
    await asyncio.create_task(connect(boxes, "command", reads=False))
    for _ in range(2):
        for number in range(1500):
            broadcast(boxes, b"%d" % number)
        clock.now += 75
        boxes.sweep()
    assert await asyncio.wait_for(boxes.receive("command"), 5) == b"500"
    assert [each.channel_name for each in caplog.records] == ["command"]


async def test_a_busy_command_without_groups_needs_no_memory_and_gets_later_messages(clock):
    boxes = Mailboxes(is_own=lambda name: name == "command")

    async def open_mailbox():
        boxes.open("command")

    await asyncio.create_task(open_mailbox())
    clock.now = 75
    boxes.sweep()
    assert "command" not in boxes
    boxes.apply(Send(b"1", channel="command"))
    boxes.apply(Send(b"1", channel="foreign"))
    assert await boxes.receive("command") == b"1"
    assert "foreign" not in boxes
