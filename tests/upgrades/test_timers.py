"""A projection's timer that 1.9 has fired doesn't fire again, although 1.9 gave 30 and 30.0 different timer IDs."""

import asyncio

import pytest

from tests.support.releases import check_out
from tests.support.streams import entries
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.projections import Timer

pytestmark = [pytest.mark.upgrades]

PRICES = {"room:A": 30, "room:B": 30.0}
OLD = """
    import asyncio, sys
    sys.path.insert(0, sys.argv.pop())
    import zzol_relay
    from zzol_relay import Relay, Stream
    from zzol_relay.projections import Timer

    def apply(state, entry):
        return (state[0] if state else entry.json(), entry.type if entry.type in ("old", "new") else state[1]), None

    def timers(state):
        return [Timer(1, "sold", state[0]), Timer(2, "old-done")] if state[1] == "old" else []

    async def main(database, redis):
        assert zzol_relay.__file__.startswith(sys.path[0])
        relay = Relay(database, [Stream(name="room")], redis_url=redis, worker=False)
        async with relay, relay.projection("rooms", stream="room", state=tuple[float, str], apply=apply, timers=timers):
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.readline)

    asyncio.run(main(*sys.argv[1:]))
"""


def apply(state, entry):
    """The state is a price, and the release whose turn it is to fire."""
    return (state[0] if state else entry.json(), entry.type if entry.type in ("old", "new") else state[1]), None


def timers(state):
    return [Timer(1, "sold", state[0]), Timer(2, "new-done")] if state[1] == "new" else []


async def test_a_timer_that_the_release_has_fired_does_not_fire_again(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server, redis_client
):
    def data_of(channel, type_):
        return [entry.data for entry in entries(redis_client) if (entry.subject, entry.type) == (channel, type_)]

    async def fire(release):
        for channel, price in PRICES.items():
            await relay.publish(channel, release, price)
        await until(lambda: all(data_of(channel, f"{release}-done") for channel in PRICES))

    check_out("c5905d4", tmp_path)
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, worker=False)
    child = run_child(OLD, sqlite_url, redis_server.url, str(tmp_path))
    await asyncio.to_thread(child.wait_for_line, "ready", 60)
    await fire("old")
    child.send("stop")
    await asyncio.to_thread(child.output)
    # As if it had been killed before its first snapshot, which would have turned 30 into 30.0.
    redis_client.delete(*redis_client.keys("*:projection:*"))

    async with relay, relay.projection("rooms", stream="room", state=tuple[float, str], apply=apply, timers=timers):
        await fire("new")
    assert [repr(data_of(channel, "sold")) for channel in PRICES] == ["[30]", "[30.0]"]
