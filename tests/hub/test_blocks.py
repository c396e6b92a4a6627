"""Blocks are stored in the database, copied to Redis, and enforced from both."""

import asyncio
import contextlib
import json
import threading
import time

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import SQLAlchemyError

from tests.support.directives import Backend, player
from tests.support.hub import TOKENS
from tests.support.ports import NOBODY
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.hub import RefusedError
from zzol_relay.hub.blocks import change, enforced
from zzol_relay.hub.blocks.change import FOREVER, LIFTED
from zzol_relay.hub.control import directives
from zzol_relay.hub.redis.announcements import Directive
from zzol_relay.hub.sql.blocks import BlockStore

NO_REDIS = {"redis_url": f"redis://{NOBODY}"}
NO_DATABASE = f"mysql+pymysql://nobody@{NOBODY}/game"


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(enforced, "_RECHECK_TIMEOUT_SECONDS", 30)
    monkeypatch.setattr(directives, "_ROW_TIMEOUT_SECONDS", 30)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


@pytest.fixture
def store(backend):
    return process_of(backend.relay).blocks.store


@pytest.fixture
async def serve_without_database(make_relay, serve):
    async with contextlib.AsyncExitStack() as exits:

        async def start(**settings):
            relay = make_relay(create_engine(NO_DATABASE), [Stream(name="room")], start=False, **settings)
            exits.push_async_exit(relay)
            return await serve(relay=relay)

        yield start


async def enters(served, user):
    return bool((await player(served, user)).id)


def end_of_copy(client, user):
    return json.loads(client.hget("zzol:{hubs}:blocks", f'["{user}",""]').partition("\t")[2])["ends"]


async def test_a_block_outlasts_redis_and_all_hubs(backend, store, redis_client):
    first = await backend.serve()
    await first.hub.block("eve")
    await first.hub.stop()
    assert 29 < redis_client.ttl("zzol:{hubs}:blocks") / 86400 < 30.1
    redis_client.flushall()
    second = await backend.serve()
    assert [await enters(second, user) for user in ("eve", "Eve", "eve ", "ève")] == [False, True, True, True]
    assert [row.ends for row in store.read_new(0).changes] == [FOREVER]


async def test_hubs_follow_the_database_while_redis_is_down(backend):
    here, there = await backend.serve(NO_REDIS), await backend.serve(NO_REDIS)
    near, far = await player(here, "eve"), await player(there, "eve")
    with pytest.raises(BrokerUnavailableError):
        await here.hub.block("eve")
    assert not await enters(here, "eve")
    assert [await near.closed(), await far.closed()] == [3503, 3503]
    with pytest.raises(BrokerUnavailableError):
        await here.hub.unblock("eve")
    await until(lambda: not there.hub._blocks.get("eve", ""))
    assert await enters(there, "eve")


async def test_a_change_reaches_redis_while_the_database_is_down(backend, serve_without_database):
    other, cut_off = await backend.serve(), await serve_without_database()
    eve = await player(other, "eve")
    with pytest.raises(SQLAlchemyError):
        await cut_off.hub.block("eve")
    assert await eve.closed() == 3503

    await other.hub.block("joe")
    with pytest.raises(SQLAlchemyError):
        await cut_off.hub.unblock("joe")
    await until(lambda: not other.hub._blocks.get("joe", ""))


async def test_a_row_overrules_an_older_copy(backend, store):
    served = await backend.serve()
    await served.hub.block("eve")
    store.write("eve", "", LIFTED)
    assert await enters(await backend.serve(), "eve")


async def test_a_block_keeps_the_later_end_of_either_store(backend, store, serve_without_database, redis_client):
    served, cut_off = await backend.serve(), await serve_without_database()
    soon = int(time.time()) + 600
    for user in ("in both", "lifted in Redis"):
        await served.hub.block(user)
    for call, user in [(cut_off.hub.block, "in Redis"), (cut_off.hub.unblock, "lifted in Redis")]:
        with pytest.raises(SQLAlchemyError):
            await call(user)
    await until(lambda: not served.hub._blocks.get("lifted in Redis", ""))
    store.write("in the database", "", FOREVER)

    expected = {"in both": FOREVER, "in Redis": FOREVER, "in the database": FOREVER, "lifted in Redis": 1000 * soon}
    for user in expected:
        await served.hub.block(user, until=soon)
    assert {row.user: row.ends for row in store.read_new(0).changes} == expected
    assert {user: end_of_copy(redis_client, user) for user in expected} == expected


async def test_a_block_without_a_row_keeps_the_later_end(backend, store, redis_client, monkeypatch):
    def fail(*arguments):
        raise SQLAlchemyError

    served, soon = await backend.serve(), int(time.time()) + 600
    await served.hub.block("lifted")
    store.write("lifted", "", LIFTED)
    store.write("only a row", "", FOREVER)
    await until(lambda: served.hub._blocks.get("only a row", ""))
    monkeypatch.setattr(BlockStore, "write", fail)
    expected = {"only a copy": FOREVER, "only a row": FOREVER, "lifted": 1000 * soon}
    for user, end in [("only a copy", None), *((user, soon) for user in expected)]:
        with pytest.raises(SQLAlchemyError):
            await served.hub.block(user, until=end)
    assert {user: end_of_copy(redis_client, user) for user in expected} == expected


async def test_a_copy_that_arrives_late_does_not_shorten_a_block(backend, store, redis_client):
    served = await backend.serve()
    short = store.write("eve", "", change.now_ms() + 600_000)
    await served.hub.block("eve")
    await served.hub._blocks.write_copy(Directive("block", user="eve"), short.ends, short)
    assert end_of_copy(redis_client, "eve") == FOREVER


async def test_a_row_that_arrives_late_corrects_its_copy(backend, redis_client, monkeypatch):
    def write_after_another_ban(store, *arguments):
        has_committed.wait(30)
        write(store, "eve", "", FOREVER)
        return write(store, *arguments)

    served, write, has_committed = await backend.serve(), BlockStore.write, threading.Event()
    monkeypatch.setattr(BlockStore, "write", write_after_another_ban)
    monkeypatch.setattr(directives, "_ROW_TIMEOUT_SECONDS", 0.01)
    blocking = asyncio.create_task(served.hub.block("eve", until=time.time() + 600))
    await until(lambda: served.hub._blocks.get("eve", ""))
    has_committed.set()
    await blocking
    assert end_of_copy(redis_client, "eve") == FOREVER


@pytest.mark.parametrize("sender", ["a hub", "a hub that knows", "the client's hub"])
async def test_a_user_can_be_subscribed_as_soon_as_the_unblock_has_committed(backend, store, monkeypatch, sender):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 600)
    store.write("eve", "room:A", FOREVER)
    here, there = await backend.serve(), await backend.serve()
    eve = await player(there, "eve")
    hub = here.hub
    with pytest.raises(RefusedError, match="is blocked"):
        await hub.subscribe("room:A", "eve")
    row = store.write("eve", "room:A", LIFTED)
    if sender == "a hub that knows":
        hub._blocks.take([row])
    if sender == "the client's hub":
        await there.hub.subscribe("room:A", client=eve.id)
    else:
        await hub.subscribe("room:A", "eve")
    assert "subscribe" in await eve.push()


async def test_a_client_gets_in_as_soon_as_the_unblock_has_committed(backend, store, monkeypatch):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 600)
    served = await backend.serve()
    for channel in (None, "room:A", "room:B", "room:C"):
        await served.hub.block("eve", channel)
    for channel in ("", "room:A", "room:B"):
        store.write("eve", channel, LIFTED)
    eve = await player(served, "eve", channels=["room:A"], allow=["room"])
    assert list(eve.subs) == ["room:A"]
    assert [(await eve.subscribe(room)).get("code") for room in "BC"] == [None, 103]


async def test_a_block_holds_while_the_database_does_not_answer(backend, monkeypatch):
    served, answered = await backend.serve(), threading.Event()
    await served.hub.block("eve")
    monkeypatch.setattr(enforced, "_RECHECK_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(BlockStore, "read", lambda *arguments: answered.wait(60))
    assert await (await player(served, "eve")).closed() == 3503
    answered.set()


async def test_a_hub_that_has_read_neither_store_admits_nobody(serve_without_database):
    peer = await (await serve_without_database(**NO_REDIS)).open()
    refusal = await peer.ask("connect", token=TOKENS.issue("ann"))
    assert (refusal["code"], refusal["temporary"]) == (100, True)
    assert await enters(await serve_without_database(), "ann")


async def test_a_process_is_ready_only_once_its_hub_has_the_blocks(sqlite_engine, make_relay, serve, monkeypatch):
    def read_slowly(store, after):
        may_read.wait(30)
        if failures:
            failures.append(after)
            raise SQLAlchemyError
        return read_new(store, after)

    may_read, failures, read_new = threading.Event(), [], BlockStore.read_new
    monkeypatch.setattr(BlockStore, "read_new", read_slowly)
    monkeypatch.setattr(enforced, "_STARTUP_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 0.01)
    async with make_relay(sqlite_engine, start=False) as relay:
        served = await serve(relay=relay)
        health = relay.health()
        assert (health.live, health.ready) == (True, False)
        assert "read the blocks" in health.reasons[0]
        may_read.set()
        await until(lambda: relay.health().ready)
        # From now on, the database is down.
        failures.append(None)
        await until(lambda: len(failures) > 2)
        assert relay.health().ready
        assert await enters(served, "ann")
        await served.hub.stop()


async def test_a_connect_needs_no_statement_unless_it_is_refused(backend, monkeypatch):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 600)
    served = await backend.serve()
    await served.hub.block("eve")
    statements = []
    engine = process_of(served.relay).database.engine
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    assert await enters(served, "ann")
    assert not [each for each in statements if "relay_block" in each]
    assert not await enters(served, "eve")
    assert len([each for each in statements if "relay_block" in each]) == 1


async def test_the_limit_counts_only_active_blocks(backend, monkeypatch):
    monkeypatch.setattr(change, "MAX_BLOCKS", 2)
    served = await backend.serve()
    for user in "aba":
        await served.hub.block(user)
    with pytest.raises(RefusedError, match="blocks already"):
        await served.hub.block("c")
    assert await enters(served, "c")
    await served.hub.unblock("a")
    await served.hub.block("c", until=time.time() + 600)
    assert not await enters(served, "c")


@pytest.mark.parametrize("call", ["block", "disconnect", "unsubscribe"])
async def test_a_kick_returns_once_the_other_hub_has_removed_the_user(backend, call):
    here, there = await backend.serve(), await backend.serve()
    eve = await player(there, "eve", channels=["room:A"])
    backend.record("room:A", "you are out", send=False)
    kick = asyncio.create_task(getattr(here.hub, call)(*(["room:A", "eve"] if call == "unsubscribe" else ["eve"])))
    await until(lambda: there.hub._directives._closing or there.hub._directives._queues)
    assert not (await asyncio.wait([kick], timeout=0.1))[0]
    backend.send()
    await kick
    there.hub.send("room:A", "secret")
    await (eve.push() if call == "unsubscribe" else eve.closed())
    assert eve.data == ["you are out"]


async def test_a_block_stays_stored_if_a_hub_does_not_confirm(backend, monkeypatch):
    monkeypatch.setattr(directives, "_CONFIRMATION_MARGIN_SECONDS", 0.2)
    here = await backend.serve(kick_wait=0.01)
    monkeypatch.setattr(directives.Directives, "received", lambda self, directives: None)
    await backend.serve({"name": "deaf"})
    with pytest.raises(BrokerUnavailableError, match=r"didn't confirm.*deaf"):
        await here.hub.block("eve")
    assert not await enters(here, "eve")


async def test_only_the_removed_clients_own_callback_skips_the_confirmation(backend, monkeypatch):
    async def ban(client, method, user):
        await here.hub.block(user, "room:A")

    monkeypatch.setattr(directives, "_CONFIRMATION_MARGIN_SECONDS", 0.2)
    here = await backend.serve(kick_wait=0.01, rpc=ban)
    monkeypatch.setattr(directives.Directives, "received", lambda self, directives: None)
    await backend.serve()
    ann = await player(here, "ann")
    assert "code" not in await ann.ask("rpc", data="ann")
    assert (await ann.ask("rpc", data="eve"))["code"] == 100


@pytest.mark.parametrize(("code", "comes_back"), [(2000, False), (2500, True)])
async def test_removing_a_member_ends_its_stored_subscription(backend, code, comes_back):
    here, there = await backend.serve(), await backend.serve()
    ann = await player(here)
    await here.hub.subscribe("room:A", "ann")
    await ann.push()
    known = type("Known", (), {"positions": dict(ann.positions)})
    here.hub.members("room:A")[0].unsubscribe(code=code)
    assert bool((await player(here, like=known)).subs) == comes_back
    # Directives arrive in order, and this one waits for the other hub.
    await here.hub.disconnect("nobody")
    assert bool((await player(there, like=known)).subs) == comes_back


async def test_a_kick_does_not_wait_for_the_subscribe_that_it_withdraws(backend):
    asked, answered = asyncio.Event(), asyncio.Event()

    async def snapshot(member):
        asked.set()
        await answered.wait()

    here, there = await backend.serve(), await backend.serve(snapshot=snapshot)
    ann = await player(there)
    await here.hub.subscribe("room:A", "ann")
    await asked.wait()
    await here.hub.unsubscribe("room:A", "ann")
    backend.record("room:A", "secret")
    answered.set()
    await until(lambda: not there.hub._directives._queues)
    assert (there.hub.members("room:A"), ann.data) == ((), [])


@pytest.mark.parametrize("is_running", [True, False])
async def test_an_open_unblock_does_not_make_a_short_block_permanent(backend, store, monkeypatch, is_running):
    served = await backend.serve()
    await served.hub.block("eve")
    caller = served.hub if is_running else served.relay.hub("room", tokens=TOKENS)
    lifted_at = time.time_ns() // 1000

    def wait_for_the_lock(*arguments):
        time.sleep(0.2)
        raise SQLAlchemyError("lock wait timeout")

    with monkeypatch.context() as patch:
        patch.setattr(directives, "_ROW_TIMEOUT_SECONDS", 0.01)
        patch.setattr(BlockStore, "write", wait_for_the_lock)
        with pytest.raises(SQLAlchemyError):
            await caller.block("eve", until=time.time() + 6)
    assert served.hub._blocks.get("eve", "")
    # The unblock commits, with the time of its statement.
    served.hub._blocks.take([change.Change("eve", "", LIFTED, lifted_at, FOREVER)])
    assert not served.hub._blocks.get("eve", "")
    if not is_running:
        caller._registry.close()
