"""A drain with late clients, stuck clients and repeated signals."""

import asyncio
import signal

from tests.hub.wires import Wire
from tests.support.waiting import until
from zzol_relay.base.background.tasks import start_task
from zzol_relay.hub import CloseCode


async def test_a_client_that_was_admitted_just_before_a_drain_is_closed_too(serve):
    hub = (await serve()).hub
    assert hub.admission(None, "localhost") is None
    await hub.drain()
    wire = Wire("ann", [])
    serving = asyncio.create_task(hub.serve(wire))
    await until(lambda: wire.closed or wire.reading.is_set())
    wire.ended.set()
    code = wire.closed
    await serving
    assert code == CloseCode.SHUTDOWN


async def test_a_drain_aborts_a_client_that_ignores_the_close(serve, connect, monkeypatch):
    server = await serve()
    (wire,) = await connect(server, ["ann"])
    with monkeypatch.context() as patch:
        patch.setattr(wire, "close", lambda code, reason: None)
        assert await server.hub.drain(0.01) == 1
    assert wire.closed == CloseCode.SHUTDOWN


async def test_a_repeated_signal_reaches_the_servers_handler_once(serve):
    """At its second SIGINT, uvicorn exits without a graceful shutdown."""
    hub = (await serve()).hub
    received = []
    previous_handler = signal.signal(signal.SIGUSR2, lambda number, frame: received.append(number))
    try:
        drained = hub.drain_on(signal.SIGUSR2)
        signal.raise_signal(signal.SIGUSR2)
        signal.raise_signal(signal.SIGUSR2)
        await drained.wait()
        await until(lambda: "zzol-relay-hub-drain" not in {task.get_name() for task in asyncio.all_tasks()})
    finally:
        signal.signal(signal.SIGUSR2, previous_handler)
    assert received == [signal.SIGUSR2]


async def test_a_drain_pauses_after_every_batch(serve, connect):
    server = await serve()
    wires = await connect(server, list("abcdefg"))
    draining = start_task(server.hub.drain(60, batch=2, pause=0.001))
    closed_counts = set()
    while not draining.done():
        closed_counts.add(sum(bool(wire.closed) for wire in wires))
        await asyncio.sleep(0)
    assert closed_counts == {0, 2, 4, 6, 7}
