"""Redis loses entries: clients are closed, come back, and start in the new epoch."""

import asyncio

from tests.support.hub import FakeConnection, hubs, seen
from zzol_relay.hub import CLOSE_LOST


async def test_a_loss_closes_all_clients_before_entries_of_the_new_epoch_come(source, hub):
    inside, waiting = FakeConnection(), FakeConnection()
    first = await hub.attach(inside, "A")
    source.add_many(3)
    source.hear(2)
    source.gate.clear()
    attaching = asyncio.create_task(hub.attach(waiting, "A", "e1:3-0"))
    await asyncio.sleep(0)
    source.lose()
    source.gate.set()
    source.deliver()
    attached = await attaching
    # It asked under the old epoch and entered under the new one, so it is not recovered.
    assert (attached.epoch, attached.recovered, attached.how) == ("e2", False, "epoch")
    assert await inside.ended() == CLOSE_LOST
    assert seen(inside) == [1, 2]
    source.deliver()
    assert seen(waiting) == [1002]
    after_loss = FakeConnection()
    assert (await hub.attach(after_loss, "A", "e2:0-0")).how == "stream"
    assert seen(after_loss) == [1001, 1002]
    again = FakeConnection()
    assert (await hub.attach(again, "A", f"{first.epoch}:2-0")).how == "epoch"


async def test_after_a_loss_clients_wait_until_the_hub_is_past_the_gap(source, hub):
    """The hub reads an older Redis again from its start, but does not get entries that it had before."""
    await hub.attach(FakeConnection(), "A")
    source.deliver(6)
    source.lose(keep=4)
    early = FakeConnection()
    attaching = asyncio.create_task(hub.attach(early, "A"))
    source.hear(2)
    await asyncio.sleep(0.05)
    assert not attaching.done()
    source.deliver()
    attached = await attaching
    assert (attached.epoch, attached.id) == ("e2", "5-0")
    # The buffer does not claim to be complete, so the stream is read.
    again = FakeConnection()
    assert (await hub.attach(again, "A", "e2:2-0")).how == "stream"
    assert seen(again) == [3, 4, 1005]
    source.deliver()
    assert seen(early) == [1006]


async def test_a_second_loss_before_the_first_is_over(source, hub):
    source.deliver(5)
    source.lose(keep=4)
    attaching = asyncio.create_task(hub.attach(FakeConnection(), "A"))
    await asyncio.sleep(0.01)
    source.lose(keep=2)
    source.hear(1)
    await asyncio.sleep(0.05)
    assert not attaching.done()
    source.hear()
    attached = await attaching
    assert (attached.epoch, attached.id) == ("e3", "2-0")


async def test_the_history_is_already_in_a_newer_epoch(source):
    source.add()
    async with hubs(source) as hub:
        source.hear()
        source.epochs = 2
        assert (await hub.attach(FakeConnection(), "A", "e1:0-0")).how == "epoch"
