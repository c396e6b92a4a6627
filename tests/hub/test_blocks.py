"""Blocks are stored in the database, copied to Redis, and enforced from both."""

import asyncio
import contextlib
import time

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.exc import SQLAlchemyError

from tests.support.directives import Backend, player
from tests.support.grants import create_user
from tests.support.hub import TOKENS
from tests.support.outbox import execute
from tests.support.ports import NOBODY
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, Stream, migrate
from zzol_relay.app.internals import process_of
from zzol_relay.hub import RefusedError
from zzol_relay.hub.blocks import change, enforced
from zzol_relay.hub.blocks.change import FOREVER, LIFTED
from zzol_relay.hub.control import directives

NO_REDIS = {"redis_url": f"redis://{NOBODY}"}
NO_DATABASE = f"mysql+pymysql://nobody@{NOBODY}/game"


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 0.05)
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


async def test_a_hub_that_has_read_neither_store_admits_nobody(serve_without_database):
    peer = await (await serve_without_database(**NO_REDIS)).open()
    refusal = await peer.ask("connect", token=TOKENS.issue("ann"))
    assert (refusal["code"], refusal["temporary"]) == (100, True)
    assert await enters(await serve_without_database(), "ann")


async def test_a_connect_needs_no_statement(backend, monkeypatch):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 600)
    served = await backend.serve()
    await served.hub.block("eve")
    statements = []
    engine = process_of(served.relay).database.engine
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    assert [await enters(served, "eve"), await enters(served, "ann")] == [False, True]
    assert not [each for each in statements if "relay_block" in each]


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


async def test_with_the_grants_of_1_11_a_hub_relies_on_redis(engine, make_relay, serve, caplog):
    migrate(engine)
    url = create_user(engine, "app", without="relay_block")
    relay = make_relay(create_engine(url, poolclass=NullPool), start=False)
    served = await serve(relay=relay)
    await served.hub.block("eve")
    assert [await enters(served, "eve"), await enters(served, "ann")] == [False, True]
    assert len([each for each in caplog.records if "zzol_relay_block" in getattr(each, "error", "")]) == 1
    await relay.__aexit__()
    execute(engine, f"DROP USER '{url.username}'@'127.0.0.1'")
