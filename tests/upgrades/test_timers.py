"""A projection's timer fires once beside 1.9, which gives it one ID for the state 30 and another for 30.0."""

import asyncio

import pytest

from tests.support.releases import check_out
from tests.support.streams import entries
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.projections import Timer

pytestmark = [pytest.mark.upgrades]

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


async def test_a_timer_fires_once_whichever_release_is_first(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server, redis_client
):
    def data_of(channel, type_):
        return [entry.data for entry in entries(redis_client) if (entry.subject, entry.type) == (channel, type_)]

    async def fire(channel, price, *releases):
        for release in releases:
            await relay.publish(channel, release, price)
            await until(lambda release=release: data_of(channel, f"{release}-done"))
        return repr(data_of(channel, "sold"))

    check_out("c5905d4", tmp_path)
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, worker=False)
    async with relay:
        rooms = relay.projection("rooms", stream="room", state=tuple[float, str], apply=apply, timers=timers)
        async with rooms:
            await fire("room:saved", 30, "new")
        async with rooms:
            child = run_child(OLD, sqlite_url, redis_server.url, str(tmp_path))
            await asyncio.to_thread(child.wait_for_line, "ready", 60)
            sold = await asyncio.gather(
                fire("room:saved", 30, "old"),
                fire("room:A", 30, "old", "new"),
                fire("room:B", 30, "new", "old"),
                fire("room:C", 30.0, "old", "new"),
                fire("room:D", 30.0, "new", "old"),
            )
    assert sold == ["[30]", "[30]", "[30]", "[30.0]", "[30.0]"]
