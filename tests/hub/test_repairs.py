"""Redis loses recorded events and gets them again. A client gets those that its state lacks, and no others."""

import asyncio

import pytest
from sqlalchemy import text

from tests.support.hub import NEIGHBOUR, add, key
from tests.support.outbox import execute
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until
from zzol_relay import Stream
from zzol_relay.hub import Rules, Snapshot

SUBSCRIBE_AGAIN = 2500


class Backend:
    """Records events in room A. It publishes and repairs only when it is told to."""

    def __init__(self, engine, relay, redis):
        self.engine, self.relay, self.redis = engine, relay, redis

    async def record(self, *data):
        with self.relay.begin(self.engine) as connection:
            for each in data:
                self.relay.record(connection, "room:A", "t", each)
        await self.repair()

    async def repair(self):
        def done():
            self.relay.run_once()
            return set(statuses(self.engine)) == {"PUBLISHED"}

        await asyncio.to_thread(wait_until, done)

    async def lose_all(self, *peers):
        """The clients are told, and subscribe again before anything is repaired."""
        self.redis.flushall()
        await self.relay.publish("room:A", "t", "wakes the readers")
        for peer in peers:
            assert (await peer.push())["unsubscribe"]["code"] == SUBSCRIBE_AGAIN
        results = [await peer.subscribe_retrying() for peer in peers]
        assert not any(each["recovered"] for each in results)
        return results


@pytest.fixture
async def backend(sqlite_engine, make_relay, redis_client):
    streams = [Stream(name="room", shards=2), Stream(name="chat")]
    relay = make_relay(sqlite_engine, streams, mode="polling", start=False)
    relay.run_once()
    yield Backend(sqlite_engine, relay, redis_client)
    await relay.__aexit__(None, None, None)


@pytest.mark.parametrize("snapshot", [False, True], ids=["it loads the room itself", "snapshot of the tables"])
async def test_a_client_that_has_loaded_its_room_again_gets_no_old_events(snapshot, backend, serve):
    options = {"snapshot": lambda member: backend.relay.snapshot(member.channel, lambda _: "state")} if snapshot else {}
    options["rules"] = {"room": Rules(history=100)}
    server = await serve(**options)
    peer = await server.peer("A")
    await backend.record(1, 2)
    await peer.has(1, 2)
    await backend.lose_all(peer)
    near, far, position = await server.peer(like=peer), await (await serve(**options)).peer(like=peer), peer.positions
    since = {name: position["room:A"][name] for name in ("offset", "epoch")}
    await backend.record(3)
    assert backend.redis.xlen(key("A")) == 4
    await peer.has(1, 2, 3)
    assert not peer.pushes
    for back in (near, far):
        assert (await back.subscribe())["recovered"]
        assert back.data == [3]
    later = await peer.ask("history", channel="room:A", limit=9, since=since)
    assert [each["data"] for each in later["publications"]] == [3]


@pytest.mark.extended
async def test_the_history_has_repaired_events_on_every_page(backend, serve):
    await backend.record(1, 2, 3)
    await backend.lose_all()
    await backend.repair()
    peer = await (await serve(rules={"room": Rules(history=100)})).peer("A")
    pages, request = [], {}
    for _ in range(4):
        page = await peer.ask("history", channel="room:A", limit=1, **request)
        pages += [each["data"] for each in page["publications"]]
        request = {"since": {"offset": page["publications"][-1]["offset"], "epoch": page["epoch"]}}
    assert pages == ["wakes the readers", 1, 2, 3]


@pytest.mark.extended
@pytest.mark.parametrize("handled", [0, 2])
@pytest.mark.parametrize("names_entry", [False, True])
async def test_the_snapshot_of_a_consumer_is_followed_by_the_repaired_events_that_it_lacks(
    handled, names_entry, backend, serve
):
    def read(session):
        return Snapshot("state", last) if names_entry else "state"

    def snapshot(member):
        return backend.relay.snapshot(member.channel, read, consumer="scores")

    last = "0-0"
    server = await serve(snapshot=snapshot)
    peer = await server.peer("A")
    await backend.record(1, 2, 3)
    await peer.has(1, 2, 3)
    if handled:
        last = backend.redis.xrange(key("A"))[handled - 1][0]
        with backend.engine.begin() as connection:
            connection.execute(
                text(
                    "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
                    " VALUES ('scores', 'room:A', :handled, '2026-01-01')"
                ),
                {"handled": handled},
            )
    await backend.lose_all(peer)
    await until(lambda: "wakes the readers" in peer.data)
    peer.data.clear()
    away = await (await serve(snapshot=snapshot)).peer(like=peer)
    await backend.record(4)
    assert (await away.subscribe())["recovered"]
    await asyncio.gather(peer.has(*range(handled + 1, 5)), away.has(*range(handled + 1, 5)))


async def remembering(serve):
    """A server whose snapshot is the list of the numbers that its subscription has got."""
    state = []
    server = await serve(snapshot=lambda member: Snapshot(state))

    def keep(stream, entries):
        state.extend(each.json() for each in entries if each.sequence)

    await server.relay.subscribe("room", keep).start()
    return server


@pytest.mark.extended
async def test_a_snapshot_from_memory_has_what_its_process_got_before_the_loss(backend, serve):
    server = await remembering(serve)
    peer = await server.peer("A")
    await backend.record(1, 2)
    await peer.has(1, 2)
    (result,) = await backend.lose_all(peer)
    away = await server.peer(like=peer)
    await backend.record(3)
    await peer.has(1, 2, 3)
    assert (result["data"], peer.pushes) == ([1, 2], [])
    result = await away.subscribe()
    assert (result["recovered"], result["data"], away.data) == (False, [1, 2, 3], []), "any process may have made it"


@pytest.mark.extended
async def test_a_snapshot_from_memory_is_made_again_if_it_may_lack_a_repaired_event(backend, serve):
    await backend.record(1, 2)
    await backend.lose_all()
    # Its snapshot is from a process that knows nothing of the lost events.
    peer = await (await serve(snapshot=lambda member: Snapshot([]))).peer("A")
    elsewhere = await serve(snapshot=lambda member: Snapshot([1, 2]))
    moved = await elsewhere.peer("A", like=peer)
    await backend.repair()
    assert (await moved.push())["unsubscribe"]["code"] == SUBSCRIBE_AGAIN
    result = await moved.subscribe_retrying()
    assert (result["recovered"], result["data"], moved.data) == (False, [1, 2], [])


@pytest.mark.extended
async def test_a_projection_that_the_repair_builds_again_gives_new_snapshots(backend, serve, sqlite_engine, make_relay):
    await backend.record(1, 2)
    await backend.lose_all()
    relay = make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False)

    def apply(state, entry):
        return (*(state or ()), entry.json()) if entry.sequence else state, None

    numbers = relay.projection("numbers", stream="room", state=tuple[int, ...], apply=apply)
    await numbers.start()
    try:
        peer = await (await serve(relay=relay, snapshot=lambda member: Snapshot(numbers.get("A", ())))).peer()
        state = (await peer.subscribe())["data"]
        await backend.record(3)
        while 3 not in state + peer.data:
            await until(lambda: peer.pushes or 3 in peer.data)
            if peer.pushes:
                peer.pushes.clear()
                state = (await peer.subscribe_retrying())["data"]
        assert state + peer.data == [1, 2, 3]
    finally:
        await relay.__aexit__(None, None, None)


@pytest.mark.extended
async def test_a_snapshot_that_names_an_earlier_entry_is_followed_by_the_repaired_events_behind_it(backend, serve):
    await backend.record(1, 2, 3)
    second = backend.redis.xrange(key("A"))[1][0]
    await backend.lose_all()
    await backend.repair()
    peer = await (await serve(snapshot=lambda member: Snapshot([1, 2], second))).peer("A")
    await peer.has("wakes the readers", 3)


@pytest.mark.extended
@pytest.mark.parametrize("is_occupied", [False, True])
async def test_trimmed_repairs_refuse_only_a_snapshot_that_lacks_their_events(is_occupied, backend, serve):
    await backend.record(1, 2)
    first, second = [entry_id for entry_id, _ in backend.redis.xrange(key("A"))]
    backend.redis.flushall()
    await backend.relay.publish(f"room:{NEIGHBOUR}", "t", "wakes the readers")
    await backend.repair()
    assert backend.redis.xlen(key("A")) == 3
    server = await serve(snapshot=lambda member: Snapshot("state", member.data or second))
    if is_occupied:
        await server.peer("A")
    add(backend.redis, NEIGHBOUR, "another room's")
    backend.redis.xtrim(key("A"), maxlen=1, approximate=False)
    if is_occupied:
        server.hub._rooms.get("room:A").buffer.drop_trimmed(lambda entry_id: True)
    assert (await (await server.peer()).subscribe(data=first)).get("temporary")
    assert (await (await server.peer()).subscribe(data=second)).get("data") == "state"


@pytest.mark.extended
async def test_an_event_that_was_lost_before_its_row_was_marked_does_not_come_twice(backend, serve):
    peer = await (await serve()).peer("A")
    await backend.record(1)
    await peer.has(1)
    execute(backend.engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = ''")
    await backend.lose_all(peer)
    await backend.record(2)
    assert [fields.get("formerids") for _, fields in backend.redis.xrange(key("A"))] == [None] * 3
    await peer.has(1, 2)
