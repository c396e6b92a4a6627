"""``FlaskRelay`` in one process. tests/docs/test_existing_app.py runs it under gunicorn."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask, current_app, g
from flask_socketio import SocketIO
from flask_sqlalchemy import SQLAlchemy
from pydantic import BaseModel
from sqlalchemy import event as events
from sqlalchemy import text

from tests.support.consumers import ORDERS, add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.neighbours import list_production
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import ConfigurationError, InboundEvent, Relay, Stream, UnknownStreamError
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.flask import FlaskRelay

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
def db():
    return SQLAlchemy(session_options={"info": {"team": "red"}})


@pytest.fixture
def relay(db):
    return FlaskRelay(db, [ORDERS, Stream(name="room")])


@pytest.fixture
def create_app(db, relay, engine, redis_server):
    apps = []

    def create(**config):
        app = Flask(__name__)
        app.config.update(SQLALCHEMY_DATABASE_URI=engine.url, ZZOL_REDIS_URL=redis_server.url, **config)
        db.init_app(app)
        relay.init_app(app)
        apps.append(app)
        with app.app_context():
            db.create_all()
        return app

    yield create
    for app in apps:
        with app.app_context():
            relay.current.stop()
            db.engine.dispose()


def test_db_session_is_the_transaction_of_the_handler(db, relay, create_app, engine, redis_client):
    class Bill(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    seen, committed, forwarded = [], [], []

    @events.listens_for(db.session, "after_commit")
    def note_commit(session):
        # The teardown function commits another session.
        if g.get("session") is session:
            committed.append(g.number)

    @relay.consumer("billing", stream="orders", max_attempts=1)
    def handle(session, event):
        seen.append((db.session() is session, session.info["team"], "number" in g, Bill.query.count()))
        g.session = session
        g.number = event.data
        db.session.add(Bill(id=event.data))
        db.session.execute(text("INSERT INTO bill VALUES (:id)"), {"id": 10 * event.data})
        relay.record(db.session, "room:A", "billed", event.data)
        if event.data == 2:
            db.session.commit()

    app = create_app()
    app.teardown_appcontext(lambda error: db.session.commit())
    relay.listener("room")(lambda stream, entries: forwarded.extend(entry.json() for entry in entries))
    relay.start()
    add_numbers(redis_client, "A", [1, 2, 3])
    wait_until(lambda: group_is_done(redis_client) and 3 in forwarded)
    assert seen == [(True, "red", False, count) for count in (0, 2, 2)]
    assert column(engine, "SELECT id FROM bill ORDER BY id") == [1, 3, 10, 30]
    assert committed == forwarded == [1, 3]


def test_on_give_up_runs_in_the_application_context(db, relay, create_app, redis_client):
    calls = []

    def refund(session, event, error):
        calls.append((db.session() is session, bool(current_app), error))

    @relay.consumer("billing", stream="orders", max_attempts=1, on_give_up=refund, compensates=True)
    def handle(session, event):
        raise ValueError("the bank is closed")

    create_app()
    relay.start()
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    assert calls == [(True, True, "ValueError: the bank is closed")]


def test_a_task_and_its_callback_each_have_an_application_context(db, relay, create_app, redis_client):
    class Paid(BaseModel):
        cents: int

    booked = []
    relay.declare("orders", paid=Paid)

    def book(session, event, result):
        booked.append((db.session() is session, "cents" in g, result))

    @relay.task("billing", stream="orders", concurrency=1, timeout="1m", on_success=book)
    def pay(event: InboundEvent[Paid]):
        is_fresh = "cents" not in g
        g.cents = event.data.cents
        return is_fresh, db.session.scalar(text("SELECT :cents"), {"cents": g.cents})

    async def coroutine(event): ...

    with pytest.raises(ConfigurationError, match="plain defs"):
        relay.task("mail", stream="orders")(coroutine)
    with pytest.raises(ConfigurationError, match="remove own_transaction"):
        relay.task("mail", stream="orders", on_success=book, own_transaction=False)
    with create_app().app_context():
        assert process_of(relay.current).consumers.declared["billing"].target.thread_timeout == 60
        relay.start()
        for cents in (5, 7):
            relay.record(db.session, "orders:A", "paid", Paid(cents=cents))
        db.session.commit()
    wait_until(lambda: len(booked) == 2)
    assert booked == [(True, False, (True, 5)), (True, False, (True, 7))]


@pytest.mark.extended
def test_tasks_leave_connections_for_requests_and_wait_only_if_they_need_one(db, relay, create_app, redis_client):
    started, connected, ended, gate = [], [], [], threading.Event()

    def call(event):
        db.session.scalar(text("SELECT 1"))
        db.session.commit()
        started.append(event)
        wait_until(lambda: len(started) == 8)
        connected.append(db.session.scalar(text("SELECT 1")))
        ended.append(gate.wait(MAX_WAIT))

    for name in ("mail", "push"):
        relay.task(name, stream="orders", concurrency=4, max_attempts=1)(call)
    for channel in "ABCD":
        add_numbers(redis_client, channel, [1])
    pool = {"pool_size": 5, "max_overflow": 0, "pool_timeout": 1}
    with create_app(SQLALCHEMY_ENGINE_OPTIONS=pool).app_context():
        relay.start()
        try:
            share = process_of(relay.current).pool_share
            wait_until(lambda: len(connected) > 4 or (len(connected), len(share._waiting)) == (4, 4))
            assert db.session.scalar(text("SELECT 2")) == 2
        finally:
            gate.set()
    wait_until(lambda: len(ended) == 8)


@pytest.mark.extended
def test_a_call_waits_beyond_pool_timeout_and_gets_the_slot_of_one_that_fails(db, relay, create_app, redis_client):
    connected, gate = [], threading.Event()

    @relay.task("mail", stream="orders", concurrency=2, max_attempts=1)
    def call(event):
        connected.append(db.session.scalar(text("SELECT 1")))
        if len(connected) == 1:
            gate.wait(MAX_WAIT)
            raise RuntimeError("the session is left open")

    for channel in "AB":
        add_numbers(redis_client, channel, [1])
    pool = {"pool_size": 2, "max_overflow": 0, "pool_timeout": 0}
    with create_app(SQLALCHEMY_ENGINE_OPTIONS=pool).app_context():
        relay.start()
        try:
            wait_until(lambda: connected and process_of(relay.current).pool_share._waiting)
            assert connected == [1]
        finally:
            gate.set()
        wait_until(lambda: len(connected) == 2 and relay.current.consumer_dead_letters.count())
        (letter,) = relay.current.consumer_dead_letters.list()
    assert "RuntimeError" in letter.last_error


@pytest.mark.extended
def test_a_handler_gets_its_declared_model(db, relay, create_app):
    class Paid(BaseModel):
        cents: int

    seen = []
    relay.declare("orders", paid=Paid)

    @relay.consumer("billing", stream="orders")
    def handle(session, event: InboundEvent[Paid]):
        seen.append(event.data)

    with create_app().app_context():
        relay.start()
        relay.record(db.session, "orders:A", "paid", Paid(cents=5))
        db.session.commit()
    wait_until(lambda: seen == [Paid(cents=5)])


@pytest.mark.extended
@pytest.mark.parametrize(("options", "expected"), [({}, [[1], [2], [3]]), ({"batch": True}, [[1, 2, 3]])])
def test_a_listener_gets_one_entry_at_a_time_unless_it_asks_for_batches(
    relay, create_app, redis_client, options, expected
):
    calls = []
    create_app()
    relay.listener("room", **options)(lambda stream, entries: calls.append([each.json() for each in entries]))
    relay.start()
    with redis_client.pipeline() as transaction:
        for number in (1, 2, 3):
            transaction.xadd("zzol:{room:0}", {"type": "t", "subject": "room:A", "data": number})
        transaction.execute()
    wait_until(lambda: sum(map(len, calls)) == 3)
    assert calls == expected


def test_concurrent_first_requests_start_one_listener(relay, create_app):
    seen = []
    relay.listener("room")(lambda stream, entries: seen.extend((current_app.name, each.type) for each in entries))
    app = create_app()
    assert process_of(relay.current).is_new
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: app.test_client().get("/").status_code, range(8))) == {404}
    for name in ("first", "last"):
        relay.current.publish_sync("room:A", name)
    wait_until(lambda: (app.name, "last") in seen)
    assert seen == [(app.name, "first"), (app.name, "last")]
    with pytest.raises(ConfigurationError, match="before the first request"):
        relay.listener("room")(lambda stream, entries: None)
    relay.current.stop()
    assert relay.current.subscriptions() == ()


@pytest.mark.extended
def test_socketio_starts_it_even_if_initialized_later(relay, create_app):
    relay.listener("room")(lambda stream, entries: None)
    app = create_app()
    socketio = SocketIO(app, async_mode="threading")
    socketio.on_event("connect", lambda auth: None)
    socketio.test_client(app)
    assert relay.current.subscriptions()


@pytest.mark.extended
def test_every_request_fails_under_gevent_without_monkey_patching(relay, create_app):
    relay.listener("room")(lambda stream, entries: None)
    app = create_app()
    SocketIO(app, async_mode="gevent")
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="gevent without monkey patching"):
            app.test_client().get("/")


@pytest.mark.extended
def test_each_test_application_has_its_own_relay_that_does_not_start(relay, create_app):
    apps = {prefix: create_app(TESTING=True, ZZOL_TABLE_PREFIX=prefix) for prefix in ("a_", "b_")}
    for prefix, app in apps.items():
        app.test_client().get("/")
        with app.app_context():
            assert process_of(relay.current).is_new
            ignored = [each for each in apps if not relay.include_name(f"{each}outbox_event", "table", {})]
            assert ignored == [prefix]
    with pytest.raises(ConfigurationError, match="several applications"):
        relay.start()


def test_mistakes_are_explained(db, relay):
    async def awaited(first, second):
        pass

    mistakes = {
        r"not SQLAlchemy; .*FlaskRelay": lambda: Relay(db),
        "not Flask": lambda: FlaskRelay(Flask(__name__), []),
        r"call db\.init_app": lambda: relay.init_app(Flask(__name__)),
        "no application yet": relay.start,
        "remove linger": lambda: relay.consumer("billing", stream="orders", linger=0.1),
        "cannot interrupt a thread": lambda: relay.consumer("billing", stream="orders", timeout=5),
        "'billing' must be a plain def": lambda: relay.consumer("billing", stream="orders")(awaited),
        "listener must be a plain def": lambda: relay.listener("room")(awaited),
        "two arguments": lambda: relay.listener("room")(lambda entry: None),
    }
    for message, mistake in mistakes.items():
        with pytest.raises(ConfigurationError, match=message):
            mistake()
    with pytest.raises(UnknownStreamError):
        relay.listener("rooms")


@pytest.mark.extended
def test_flasks_session_class_on_a_plain_relay_is_refused(db, start_consumer):
    with pytest.raises(ConfigurationError, match=r"use zzol_relay\.flask\.FlaskRelay instead"):
        start_consumer(write, declare={"session_class": db.session.session_factory.class_})


@pytest.mark.extended
@pytest.mark.parametrize("first", ["running", "stopped", "with other keys"])
def test_a_listener_that_runs_in_two_applications_is_reported(first, relay, create_app, caplog):
    relay.listener("room")(lambda stream, entries: None)
    site = create_app(ZZOL_KEY_PREFIX="other" if first == "with other keys" else None)
    site.test_client().get("/")
    if first == "stopped":
        relay.current.stop()
    admin = create_app()
    for _ in range(2):
        admin.test_client().get("/")
    assert caplog.text.count("each event twice") == (first == "running")


@pytest.mark.extended
@pytest.mark.parametrize("has_run", [False, True])
def test_only_an_explicit_start_restarts_a_stopped_relay(has_run, relay, create_app, caplog):
    seen = []
    relay.listener("room")(lambda stream, entries: seen.extend(each.type for each in entries))
    client = create_app().test_client()
    if has_run:
        client.get("/")
    relay.current.stop()
    client.get("/")
    relay.start()
    assert not process_of(relay.current).is_running()
    for _ in range(2):
        relay.current.start()
        client.get("/")
        assert process_of(relay.current).is_running()
        for name in ("first", "last"):
            relay.current.publish_sync("room:A", name)
        wait_until(lambda: "last" in seen)
        assert seen == ["first", "last"]
        seen.clear()
        relay.current.stop()
    assert "each event twice" not in caplog.text
    assert "could not start" not in caplog.text


def test_a_stop_during_the_automatic_start_is_final(relay, create_app, monkeypatch):
    def stop_after_the_check(process):
        process.stop()
        return True

    app = create_app()
    process = process_of(relay.current)
    monkeypatch.setattr(type(process), "is_new", property(stop_after_the_check))
    app.test_client().get("/")
    assert not process.is_running()


def test_the_relay_uses_no_stream_of_another_deployment(create_app, relay, redis_client):
    list_production(redis_client, "orders")
    app = create_app()
    assert app.test_client().get("/").status_code == 404
    with app.app_context():
        wait_until(lambda: "whose database is production" in " ".join(relay.current.health().problems))
    assert redis_client.keys() == ["zzol:deployments"]


def test_the_relay_waits_for_an_old_process_and_then_works(create_app, relay, database, engine):
    """Nothing would start the relay a second time, and the old process may have been killed a moment ago."""
    InstanceStore(database).beat(b"o" * 16, "web-7", "1.10.0", "app", "closed", {})
    app = create_app()
    app.test_client().get("/")
    with app.app_context():
        wait_until(lambda: "web-7 (1.10.0)" in " ".join(relay.current.health().reasons))
        execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 1 HOUR WHERE name = 'web-7'")
        wait_until(lambda: relay.current.health().ready)
