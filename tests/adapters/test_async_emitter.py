"""``AsyncEmitter`` in one process: an application's own tests, the stored format, and what operators send again."""

import asyncio
import functools
import json
import threading
import uuid
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
import socketio
from aiohttp import web
from socketio.async_pubsub_manager import AsyncPubSubManager
from socketio.packet import Packet
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from websockets.asyncio.client import connect

from tests.support.databases import ON_ONE_DATABASE
from tests.support.note_model import Note
from tests.support.outbox import make_dead
from tests.support.streams import entries
from tests.support.waiting import until
from zzol_relay import ConfigurationError, DeadLetterFilter, InvalidEventError, RecordingError, Relay, Stream
from zzol_relay.socketio import AsyncEmitter

NO_REDIS = "unix:///nonexistent/redis.sock"


@pytest.fixture
def sio():
    return socketio.AsyncServer(async_mode="aiohttp", monitor_clients=False)


@asynccontextmanager
async def client_of(sio):
    """A WebSocket in the room A, and its sid."""
    app = web.Application()
    sio.attach(app)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        async with connect(f"ws://127.0.0.1:{runner.addresses[0][1]}/socket.io/?EIO=4&transport=websocket") as client:
            await client.recv()
            await client.send("40")
            sid = json.loads((await client.recv()).removeprefix("40"))["sid"]
            await sio.enter_room(sid, "A")
            yield client, sid
    finally:
        await runner.cleanup()


async def commit(engine, call, *arguments, **options):
    with Session(engine) as session:
        await call(session, *arguments, **options)
        session.commit()


@pytest.mark.parametrize("is_in_memory", [True, False])
async def test_a_test_needs_no_redis_and_no_tables(is_in_memory, sio, tmp_path):
    engine = create_async_engine("sqlite+aiosqlite://" + ("" if is_in_memory else f"/{tmp_path}/game.db"))
    relay = Relay(engine, [Stream(name="io")], redis_url=NO_REDIS)
    emitter = AsyncEmitter(relay, sio, "io", testing=not is_in_memory)
    async with emitter, client_of(sio) as (client, sid), AsyncSession(engine) as session:
        await emitter.emit(session, "undone")
        await session.rollback()
        await emitter.emit(session, "over", (1, 2), room="A")
        await emitter.close_room(session, "A")
        await session.commit()
        assert sio.rooms(sid) == [sid]
        assert await client.recv() == '42["over",1,2]'
    await engine.dispose()


async def test_a_test_may_replace_only_the_session_and_mock_the_server(sio, sqlite_url):
    emitter = AsyncEmitter(Relay(sqlite_url, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    engine = create_engine("sqlite://")
    with mock.patch.object(sio, "emit") as emit:
        await commit(engine, emitter.emit, "moved", {"square": 4}, room="A")
        emit.assert_called_once_with("moved", {"square": 4}, room="A")
        await until(lambda: emit.await_count)
    engine.dispose()


def test_a_synchronous_task_may_commit_after_its_event_loop_has_ended(sio):
    engine = create_engine("sqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    with mock.patch.object(sio, "emit") as emit, Session(engine) as session:
        asyncio.run(emitter.emit(session, "moved", 4))
        session.commit()
    engine.dispose()
    emit.assert_awaited_once_with("moved", 4)


async def test_first_mistakes_are_named(sio, sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, start=False)
    with pytest.raises(ConfigurationError, match="AsyncServer"):
        AsyncEmitter(relay, socketio.Server(async_mode="threading"), "room")
    with pytest.raises(ConfigurationError, match="AsyncServer"):
        AsyncEmitter(relay, socketio.AsyncManager(), "room")
    with mock.patch.object(sio, "manager", object()), pytest.raises(ConfigurationError, match=r"5\.10"):
        AsyncEmitter(relay, sio, "room")
    emitter = AsyncEmitter(relay, sio, "room")
    with pytest.raises(RecordingError, match="first argument"):
        await emitter.emit("moved", {})
    async with client_of(sio):
        with pytest.raises(ConfigurationError, match="add 'async with emitter:'"):
            await commit(sqlite_engine, emitter.emit, "moved")


@ON_ONE_DATABASE
async def test_the_stored_format(sio, engine, relay_tables, make_relay, redis_client):
    emitter = AsyncEmitter(make_relay(engine), sio, "room")
    room = uuid.UUID(int=1)
    await commit(engine, emitter.emit, "a b", b"\x00", to=["A", 7, room], skip_sid="s", namespace="/n")
    await commit(engine, emitter.enter_room, "s", "A", key=0)
    await commit(engine, emitter.leave_room, "s", "A")
    await commit(engine, emitter.close_room, "A")
    await until(lambda: len(entries(redis_client)) == 4)
    frames = ['51-/n,["a b",{"_placeholder":true,"num":0}]', {"base64": "AA=="}]
    rooms = ["A", 7, {"uuid": str(room)}]
    assert [(each.subject, each.data) for each in entries(redis_client)] == [
        ("room:all", {"type": "emit", "namespace": "/n", "rooms": rooms, "skip_sids": ["s"], "frames": frames}),
        ("room:0", {"type": "enter_room", "namespace": "/", "room": "A", "sid": "s"}),
        ("room:all", {"type": "leave_room", "namespace": "/", "room": "A", "sid": "s"}),
        ("room:all", {"type": "close_room", "namespace": "/", "room": "A"}),
    ]


@ON_ONE_DATABASE
async def test_an_emit_reaches_no_skipped_client_and_nobody_in_no_rooms(sio, engine, relay_tables, make_relay, caplog):
    async def events_before_the_end(client):
        names = []
        while (frame := await client.recv()) != '42["end"]':
            names.append(json.loads(frame.removeprefix("42"))[0])
        return names

    relay = make_relay(engine, mode="polling", worker=False)
    emitter = AsyncEmitter(relay, sio, "room")
    async with emitter, client_of(sio) as (ann, of_ann), client_of(sio) as (bob, of_bob):
        await commit(engine, emitter.emit, "not for ann", room="A", skip_sid=of_ann)
        await commit(engine, emitter.emit, "not for bob", skip_sid=[of_bob])
        await commit(engine, emitter.emit, "for neither", skip_sid=[of_ann, of_bob])
        await commit(engine, emitter.emit, "for no room", room=[])
        await commit(engine, emitter.emit, "end")
        assert relay.run_once() == 5
        assert await events_before_the_end(ann) == ["not for bob"]
        assert await events_before_the_end(bob) == ["not for ann"]
    assert "could not forward" not in caplog.text


@ON_ONE_DATABASE
async def test_a_replay_forwards_emits_but_changes_no_room(sio, engine, relay_tables, make_relay, redis_client):
    relay = make_relay(engine, mode="polling", worker=False)
    emitter = AsyncEmitter(relay, sio, "room")
    async with emitter, client_of(sio) as (client, sid):
        await commit(engine, emitter.close_room, "A")
        await commit(engine, emitter.emit, "late", to=sid)
        make_dead(engine)
        assert relay.dead_letters.replay(DeadLetterFilter()) == 2
        await until(lambda: relay.run_once() == 0 and len(entries(redis_client)) == 2)
        assert await client.recv() == '42["late"]'
        assert "A" in sio.rooms(sid)


@ON_ONE_DATABASE
async def test_republished_and_foreign_entries_are_skipped(sio, engine, relay_tables, make_relay, redis_client, caplog):
    relay = make_relay(engine, mode="polling", worker=False)
    emitter = AsyncEmitter(relay, sio, "room")
    async with emitter, client_of(sio) as (client, _):
        await commit(engine, emitter.emit, "once")
        relay.run_once()
        assert await client.recv() == '42["once"]'
        redis_client.flushall()
        done = await asyncio.to_thread(relay.republish, datetime.now(UTC) - timedelta(hours=1))
        assert done.restored == 1
        relay.publish_sync("room:all", "emit", {"type": "secret"})
        await commit(engine, emitter.emit, "next")
        relay.run_once()
        assert await client.recv() == '42["next"]'
    assert "may have missed events" in caplog.text
    assert "could not forward an event" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("arguments", "options", "is_refused"),
    [
        ([None], {}, True),
        ([], {"to": None}, True),
        ([], {"room": None}, True),
        (["user:None"], {}, True),
        ([], {}, False),
        ([None], {"room": "A"}, False),
    ],
)
async def test_a_recipient_that_may_be_an_unflushed_key_is_refused(sio, arguments, options, is_refused):
    engine = create_async_engine("sqlite+aiosqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    async with AsyncSession(engine) as session:
        await session.run_sync(lambda target: Note.metadata.create_all(target.connection()))
        session.add(Note())
        with pytest.raises(InvalidEventError, match="flush") if is_refused else nullcontext():
            await emitter.emit(session, "note", 1, *arguments, **options)
        await session.commit()
    await engine.dispose()


async def test_an_unflushed_room_is_also_refused_in_production(sio, sqlite_engine, make_relay):
    emitter = AsyncEmitter(make_relay(sqlite_engine, start=False), sio, "room")
    with Session(sqlite_engine) as session:
        session.add(note := Note())
        with pytest.raises(InvalidEventError, match="flush"):
            await emitter.enter_room(session, "sid", f"note:{note.id}")


async def test_an_awaited_commit_has_sent_the_encoded_frames(sio, monkeypatch):
    dumps = functools.partial(json.dumps, default=list)
    monkeypatch.setattr(Packet, "json", SimpleNamespace(dumps=dumps, loads=json.loads))
    engine = create_async_engine("sqlite+aiosqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    scores = {"ann": 3}
    async with client_of(sio), AsyncSession(engine) as session:
        await emitter.emit(session, "scores", scores.values(), to="A")
        scores.clear()
        with mock.patch.object(sio.eio, "send_packet") as send:
            await session.commit()
            assert [call.args[1].data for call in send.await_args_list] == ['2["scores",[3]]']
    await engine.dispose()


@pytest.mark.parametrize("autospec", [None, True])
async def test_a_mock_of_the_class_gets_the_call(sio, autospec):
    engine = create_async_engine("sqlite+aiosqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    with mock.patch.object(socketio.AsyncServer, "emit", autospec=autospec) as emit:
        async with AsyncSession(engine) as session:
            await emitter.emit(session, "moved", 4)
            await session.commit()
    await engine.dispose()
    emit.assert_awaited_once_with(*([sio] if autospec else []), "moved", 4)


@ON_ONE_DATABASE
async def test_a_session_that_would_block_its_own_loop_fails_at_once(sio, engine, relay_tables, make_relay, caplog):
    relay = make_relay(engine)
    emitter = AsyncEmitter(relay, sio, "room")
    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    async with AsyncSession(async_engine) as holder:
        # An emit locks its channel only during the commit. This holds the lock for as long as the test needs.
        await relay.arecord_now(holder, "room:all", "held")
        with pytest.raises(RecordingError, match="AsyncSession on this event loop"):
            await commit(engine, emitter.emit, "blocked")
        await holder.commit()
    assert "record on one event loop" in caplog.text
    await async_engine.dispose()


@ON_ONE_DATABASE
async def test_a_client_gets_nothing_that_was_committed_before_the_start(sio, engine, relay_tables, make_relay):
    relay = make_relay(engine, mode="polling", worker=False, start=False)
    emitter = AsyncEmitter(relay, sio, "room")
    await commit(engine, emitter.emit, "stale")
    await commit(engine, emitter.close_room, "A")
    async with emitter, client_of(sio) as (client, sid):
        await commit(engine, emitter.emit, "new")
        assert relay.run_once() == 3
        assert await client.recv() == '42["new"]'
        assert "A" in sio.rooms(sid)


@ON_ONE_DATABASE
async def test_a_client_that_is_connected_at_the_start_gets_the_backlog(sio, engine, relay_tables, make_relay):
    relay = make_relay(engine, mode="polling", worker=False)
    emitter = AsyncEmitter(relay, sio, "room")
    await commit(engine, emitter.emit, "waiting")
    async with client_of(sio) as (client, _), emitter:
        relay.run_once()
        assert await client.recv() == '42["waiting"]'


@pytest.mark.parametrize("fault", ["hangs", "fails"])
async def test_the_start_goes_on_without_the_database(sio, sqlite_engine, make_relay, fault, monkeypatch, caplog):
    relay = make_relay(sqlite_engine, mode="polling", worker=False)
    emitter = AsyncEmitter(relay, sio, "room")
    is_back = threading.Event()

    def read(*_):
        if fault == "hangs":
            is_back.wait(30)
        raise OSError

    monkeypatch.setattr("zzol_relay.socketio.backlog._unpublished_ids", read)
    if fault == "hangs":
        monkeypatch.setattr("zzol_relay.socketio.backlog._READ_TIMEOUT_SECONDS", 0.01)
    async with emitter, client_of(sio) as (client, _):
        assert "may get old events" in caplog.text
        is_back.set()
        await commit(sqlite_engine, emitter.emit, "new")
        relay.run_once()
        assert await client.recv() == '42["new"]'


async def test_a_test_with_a_message_queue_still_publishes_to_it():
    manager = AsyncPubSubManager()
    manager._publish = mock.AsyncMock()
    sio = socketio.AsyncServer(async_mode="aiohttp", client_manager=manager)
    engine = create_async_engine("sqlite+aiosqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    async with AsyncSession(engine) as session:
        await emitter.emit(session, "moved", 4, to="A")
        await session.commit()
    await engine.dispose()
    assert manager._publish.await_args.args[0]["event"] == "moved"


async def test_a_spy_below_emit_gets_the_packet(sio):
    engine = create_async_engine("sqlite+aiosqlite://")
    emitter = AsyncEmitter(Relay(engine, [Stream(name="io")], redis_url=NO_REDIS), sio, "io")
    await sio.manager.connect("socket", "/")
    with mock.patch.object(sio, "_send_eio_packet") as send:
        async with AsyncSession(engine) as session:
            await emitter.emit(session, "moved", 4)
            await session.commit()
    await engine.dispose()
    assert [call.args[1].data for call in send.await_args_list] == ['2["moved",4]']
